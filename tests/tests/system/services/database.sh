# One instance of the database: database.sh DIR BIN, in a mount namespace of its own.
set -eu
cd "$1"
PATH=$2:$PATH
# All hosts share this kernel, so this lock is held while any process of an instance lives.
exec 9>instance.lock
flock -n 9 || echo "two at once" >>starts
disk=$BLKREPL_NODE.fuse/nbd
[ -s starts ] || mkfs.ext4 -q -m 0 -b 4096 "$disk"
mount -o loop,X-mount.mkdir "$disk" srv
as_postgres="setpriv --reuid=postgres --regid=postgres --clear-groups"
if [ ! -s starts ]; then
    install -d -o postgres srv/db
    $as_postgres initdb --auth=trust --data-checksums --no-locale --no-sync --wal-segsize=1 -D srv/db >/dev/null
    echo "host all all samenet trust" >>srv/db/pg_hba.conf
fi
# The lock file on the volume has a line for each instance. Two at once would give one number twice.
echo "$BLKREPL_NODE" >>srv/lock
sync -f srv/lock
number=$(wc -l <srv/lock)
echo "$number" >>starts
echo $$ >pid
# Another machine would not know that process.
rm -f srv/db/postmaster.pid
exec $as_postgres postgres -D srv/db -k '' -h 10.83.0.100 -c cluster_name="$number" -c shared_buffers=16MB \
    -c min_wal_size=2MB -c max_wal_size=8MB -c restart_after_crash=off -c recovery_init_sync_method=syncfs \
    -c dynamic_shared_memory_type=sysv -c autovacuum=off
