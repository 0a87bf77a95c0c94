# Install, init, join, create, map, remove, purge; and the way back to the data.

# All names on the machine, but for what dpkg, systemd and the tools for groups keep for themselves.
names() {
    find / -xdev \( -path /tmp -o -path /var/tmp -o -path /var/log -o -path /var/lib/dpkg -o -path /usr/lib/modules \
        -o -path '/usr/lib/*-linux-gnu' -o -path /usr/share/zoneinfo \) -prune -o -print | sort
}
names >/tmp/before

says 'nothing runs yet' dpkg -i /host/blkrepl.deb
getent group blkrepl
[ -z "$(systemctl list-units --no-legend 'blkrepl*')" ] || die "something was started"
[ -z "$(find /etc/systemd -name 'blkrepl*')" ] || die "something was enabled"
[ -z "$(dpkg --verify blkrepl)" ] || die "files differ from their sums"

blkrepl init --listen 127.0.0.1 --name n1
systemctl enable --now blkrepl
within 120 has_leader
# The second node stands for another machine.
blkrepl join "$(blkrepl node add n2)" --listen 127.0.0.2 --config /tmp/n2/node.toml --dir /var/tmp/n2
systemd-run --unit second blkrepl serve --config /tmp/n2/node.toml
both_are_up() { blkrepl status --json | jq -e '[.nodes[] | select(.reachable and .boot > 0)] | length == 2'; }
within 120 both_are_up
blkrepl volume create db --size 16MiB --replicas n1,n2
within 120 is_served
use_volume
within 60 says db blkrepl complete -- unmap d
within 60 says n1 blkrepl complete -- detach db --client ''

# The unit of a host gets through its sandbox, and enters the nodes that its folder lacks.
blkrepl client add web1 --role host --dir /etc/blkrepl/host
sed -i /^n2/d /etc/blkrepl/host/nodes
silent_hosts() { blkrepl status --json | jq -e "[.hosts[] | select(.silent_s)] | length == $1"; }
within 60 silent_hosts 1
systemctl start blkrepl-host
within 60 silent_hosts 0
grep ^n2 /etc/blkrepl/host/nodes
rm -r /etc/blkrepl/host

# While the volume is in use, nothing goes and nothing stops.
! dpkg -r blkrepl 2>/tmp/said || die "removed under a mounted volume"
grep 'mounted at /mnt' /tmp/said
systemctl is-active blkrepl blkrepl-map@db
has_the_file
umount /mnt

# One more device, which has no unit.
blkrepl volume create other --size 4MiB --replicas n1
blkrepl map other >/tmp/map.log 2>&1 &
within 120 test -e /dev/blkrepl/other
udevadm settle
systemctl stop second

dpkg -r blkrepl
within 60 eval '! pgrep -x blkrepl'
within 60 test ! -e /dev/blkrepl
test -f /etc/blkrepl/node.toml
data=$(md5sum /var/lib/blkrepl/db.data /var/lib/blkrepl/db.meta /var/lib/blkrepl/control.redb)

says 'data stays in /var/lib/blkrepl' dpkg -P blkrepl
md5sum --check <<<"$data"
names | grep -v '^/var/lib/blkrepl' | diff /tmp/before - || die "more is left than the data"
test ! -e /run/blkrepl
[ -z "$(systemctl list-units --no-legend 'blkrepl*')" ] || die "units are left"

# The data is of use, by the command that the package names.
said=$(dpkg -i /host/blkrepl.deb)
eval "$(sed -n 's/.*data of the earlier node: //p' <<<"$said")"
systemd-run --unit second blkrepl serve --config /tmp/n2/node.toml
systemctl start blkrepl blkrepl-map@db
within 120 test -e /dev/blkrepl/db
mount /dev/blkrepl/db /mnt
has_the_file
