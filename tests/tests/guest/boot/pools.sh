# What docs/how-to/disks.md says. n1 has the volume group vg1, n2 has vg2, and both are full of old bytes.
journalctl --follow --lines=all --output=cat --identifier=blkrepl >/root/nodes.log 2>&1 &

# Three nodes and LVM share one slow processor, so waiting leaves it to them.
tick() { read -r -t 1 -u "$never" || true; }
says() { [[ $("${@:2}" 2>&1) == *"$1"* ]]; }
# fails TEXT COMMAND...: as `refused`, but with time for LVM.
fails() {
    local said
    ! said=$("${@:2}" 2>&1) || die "not refused: ${*:2}"
    [[ $said == *"$1"* ]] || die "${*:2} says '$said', not '$1'"
}
in_sync() {
    local shown
    shown=$(blkrepl volume show "$1")
    [[ $shown == *serving* && $shown != *degraded* ]]
}
# lv GROUP VOLUME: the logical volume of a replica.
lv() { compgen -G "/dev/$1/blkrepl-$2-*"; }
has_one() { [[ $(lv "$@") == /dev/* && $(lv "$@") != *$'\n'* ]]; }
lacks() { ! lv "$@"; }
bytes() { dd if="$1" iflag=direct bs=1M count="$2" status=none; }
# blank VOLUME MIB: both replicas read as zeroes.
blank() {
    for group in vg1 vg2; do
        cmp -n "$2M" <(bytes "$(lv $group "$1")" "$2") /dev/zero || die "$1 has old bytes in $group"
    done
}

first_boot() {
    for n in 1 2; do
        head -c 64M < <(yes "old $n") >"${disks[n - 1]}"
        vgcreate -q vg$n "${disks[n - 1]}"
    done
    within 180 in_sync vol0
    fails 'vg9' blkrepl pool add fast --on n1 --lvm vg9

    # Neither a device that waits for its primary nor the administrator's taste in reports is in the node's way.
    printf 'report { compact_output = 1 }\nlog { prefix = " -- " command_names = 1 }\n' >/etc/lvm/lvmlocal.conf
    systemctl start blkrepl-map@vol0
    within 180 test -b /dev/blkrepl/vol0
    blkrepl demote vol0
    blkrepl pool add fast --on n1 --lvm vg1
    blkrepl promote vol0
    systemctl stop blkrepl-map@vol0
    blkrepl pool add fast --on n2 --lvm vg2
    fails 'extend vg1' blkrepl volume create huge --size 1GiB

    # Old bytes are never served, and reach no copy.
    blkrepl volume create db --size 8MiB
    cmp -n 8M "$(lv vg1 db)" /dev/zero || die "the first replica has old bytes"
    within 180 in_sync db
    blkrepl volume resize db --size 14MiB
    blank db 14
    rm /etc/lvm/lvmlocal.conf

    # Snapshot space is a logical volume of its own, which goes when it is given up.
    blkrepl volume set db --snapshot-space 8MiB
    blkrepl snapshot create db@one
    compgen -G '/dev/vg2/blkrepl-db-*-store' >/dev/null || die "the snapshot space is no logical volume"
    blkrepl volume set db --snapshot-space none
    within 180 has_one vg1 db
    within 180 has_one vg2 db

    # A creation is cut short while LVM is slow, and is repeated on another node. One logical volume remains.
    printf '%s\n' '#!/bin/sh' 'while [ $1 = lvcreate ] && [ -e /run/hold ]; do sleep 0.5; done' \
        'exec /usr/sbin/lvm "$@"' >/usr/local/sbin/lvm
    chmod 755 /usr/local/sbin/lvm
    touch /run/hold
    blkrepl --admin /disk/nodes/n2/admin.sock volume create old --size 4MiB >/root/old.log 2>&1 &
    within 180 grep -q 'waits for LVM on n1' /root/old.log
    kill $!
    rm /run/hold
    # The last request of the killed command may still succeed.
    blkrepl volume create old --size 4MiB --if-missing
    within 180 has_one vg1 old
    rm /usr/local/sbin/lvm

    # A node that is away catches up. Meanwhile, another logical volume takes the name of a replica.
    blkrepl volume create twin --size 4MiB
    within 180 in_sync old
    within 180 in_sync twin
    systemctl stop blkrepl-n2
    twin=$(lv vg2 twin)
    lvremove -qy "$twin"
    lvcreate -qy --name "${twin##*/}" --size 4M vg2
    blkrepl volume delete old
    blkrepl volume delete twin
    within 180 lacks vg1 old
    blkrepl volume resize db --size 20MiB
    systemctl start blkrepl-n2
    within 180 in_sync db
    blank db 20
    within 180 lacks vg2 old
    within 180 says "$twin stays" blkrepl --admin /disk/nodes/n2/admin.sock events --local
    [ -b "$twin" ] || die "a foreign logical volume was removed"

    # A thin volume takes what is written: mkfs does not fill it.
    lvcreate -qy --type thin-pool --name thin --size 48M --poolmetadatasize 4M --zero n vg1
    lvcreate -qy --type thin-pool --name thin --size 48M --poolmetadatasize 4M vg2
    fails '--zero y' blkrepl pool add thin --on n1 --lvm vg1/thin
    lvchange -q --zero y vg1/thin
    blkrepl pool add thin --on n1 --lvm vg1/thin
    blkrepl pool add thin --on n2 --lvm vg2/thin
    fails 'choose one with --pool' blkrepl volume create fs --size 1GiB
    says 'extend it in time' blkrepl volume create fs --size 64MiB --pool thin || die "no warning"
    within 180 in_sync fs
    systemctl start blkrepl-map@fs
    within 180 test -b /dev/blkrepl/fs
    mkfs.ext4 -q -L client /dev/blkrepl/fs
    systemctl stop blkrepl-map@fs
    [ "$(lvs --noheadings -o data_percent vg2/thin | cut -d. -f1)" -lt 50 ] || die "mkfs has filled the thin pool"
    within 180 says 'no client host is attached' blkrepl volume show fs
    lvchange -q --setautoactivation n "$(lv vg1 db)"
    # The machine lacks the unit that does this at shut-down, and LVM's event daemon would not stop.
    vgchange -q --monitor n
}

second_boot() {
    within 180 in_sync db
    within 180 in_sync fs
    blank db 20
    cmp <(bytes "$(lv vg1 fs)" 64) <(bytes "$(lv vg2 fs)" 64) || die "the thin copies differ"
    [ ! -e /dev/disk/by-label/client ] || die "udev sees the client's file system"
    within 180 says 'lvm-thin  48 MiB' blkrepl pool list

    # A replica is made again where it was removed. An operator's snapshot keeps its origin.
    blkrepl volume remove-replica db --on n2
    within 180 lacks vg2 db
    blkrepl volume add-replica db --on n2
    blank db 20
    lvcreate -q --snapshot --name before --size 4M "$(lv vg2 db)"
    blkrepl volume delete db
    blkrepl volume delete fs
    within 180 says 'has the snapshot before' blkrepl --admin /disk/nodes/n2/admin.sock events --local
    lvremove -qy vg2/before
    for group in vg1 vg2; do
        within 180 lacks $group db
        within 180 lacks $group fs
    done
    lv vg2 twin >/dev/null || die "a foreign logical volume was removed"
}

$boot
