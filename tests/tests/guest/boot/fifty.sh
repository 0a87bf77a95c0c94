# The scenes of fifty.rs.
volumes=(v{1..50}) units=(blkrepl-map@v{1..50})
journalctl --follow --output=cat --priority=warning >/root/journal.log 2>&1 &

mount_all() {
    systemctl start "${units[@]}"
    for name in "${volumes[@]}"; do
        within 60 test -e "/dev/blkrepl/$name"
        "$@" "/dev/blkrepl/$name"
        mount --mkdir --types ext4 "/dev/blkrepl/$name" "/srv/$name"
    done
}
append() { for name in "${volumes[@]}"; do echo -n "$name $1," >>"/srv/$name/file"; done; }

set_up() {
    install /host/bin/blkrepl /usr/bin
    systemctl daemon-reload
    udevadm control --reload
    blkrepl init --listen 127.0.0.1 --name n1 --start
    # Fifty units that start at once starve the node of an emulated machine.
    blkrepl cluster lease 30s
    echo "BLKREPL_MAP=--via=$VIA" >/etc/blkrepl/map
    xargs -P 4 -n 1 blkrepl volume create --size 16MiB <<<"${volumes[*]}"
    mount_all mkfs.ext4 -q
}

kill_all() {
    append killed
    systemctl kill --kill-whom=main --signal=KILL "${units[@]}" blkrepl
    sync /srv/v*/file
    # This waits until systemd has started each of them again.
    systemctl start "${units[@]}"
    append unflushed
}

check() {
    mount_all true
    for name in "${volumes[@]}"; do
        [ "$(<"/srv/$name/file")" = "$name killed,$name unflushed," ] || die "$name has '$(<"/srv/$name/file")'"
    done
    umount /srv/v*
    systemctl stop "${units[@]}"
    ! compgen -G '/dev/ublk[bc]*' || die "devices are left"
}

$scene
kernel_is_well
! dmesg | grep -E "I/O error|EXT4-fs \\($VIA.*recovery" >&2 || die "a file system has noticed"
