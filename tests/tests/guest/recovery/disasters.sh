# Two sites of one node each, on one machine. The first runs in the sandbox of the shipped unit.
install -m 755 /host/bin/blkrepl /usr/bin/blkrepl
install -m 644 /host/blkrepl.service /etc/systemd/system/
hash -r
cd /
sql() { runuser -u postgres -- psql -qtAX -c "$1"; }
far() { blkrepl --admin /root/far/admin.sock "$@"; }
is_protected() { blkrepl why db --json | jq -e "[.recovery.points[] | select(.time >= $1) | .kind] | $2" >/dev/null; }
has_orders() { [ "$(sql 'SELECT sum(n) FROM orders')" = 500500 ] || die "the orders are not back"; }

pg_createcluster --start-conf manual 15 main -- --no-sync --wal-segsize=1
blkrepl init --listen 127.0.0.1 --name db1 --services --start
blkrepl volume create db --size 96MiB --fs ext4 --from-dir /var/lib/postgresql/15 --checksums on
blkrepl service create db --volume db --mount /var/lib/postgresql/15 --start postgresql@15-main.service \
    --check /usr/lib/postgresql/15/bin/pg_isready
sql 'CREATE TABLE orders AS SELECT generate_series(1, 1000) AS n'
blkrepl init --listen 127.0.0.2 --name far --dir /root/far --config /root/far/node.toml
systemd-run --unit far blkrepl serve --config /root/far/node.toml
within 60 far export
far mirror join "$(blkrepl mirror create db --service db --every 5s --json | jq -r .token)"
mkdir /mnt/backup
blkrepl backup plan db --to /mnt/backup/db --every 366d --keep 7x1d,4x1w --freeze
within 300 is_protected 0 'contains(["backup", "mirror"])'

# A dropped table is back with one command.
sql 'DROP TABLE orders'
file=$(sql 'CHECKPOINT' && blkrepl restore --from /mnt/backup/db --in-place >&2 &&
    sql "SELECT pg_relation_filepath('orders')")
has_orders
sql CHECKPOINT
sync
sleep 1
restored=$(date +%s)
blkrepl backup run db | grep increment
within 120 is_protected "$restored" 'contains(["backup", "mirror"])'
far snapshot create db@look
nbdcopy 'nbd+unix:///db@look?socket=/root/far/nbd.sock' /root/far.img
mount -o loop,X-mount.mkdir /root/far.img /root/look
cmp "/root/look/main/$file" "/var/lib/postgresql/15/main/$file"
umount /root/look

# Only the backups are left, and PostgreSQL runs again after two commands.
systemctl stop far blkrepl
rm -r /root/far /var/lib/blkrepl /etc/blkrepl
blkrepl init --listen 127.0.0.1 --name new --services --start
blkrepl restore --from /mnt/backup/db | tee /root/restored
has_orders
blkrepl volume show db --json | jq -e .checksums
eval "$(grep -o 'blkrepl backup plan [^`]*' /root/restored)"
within 300 is_protected 0 'contains(["backup"])'
