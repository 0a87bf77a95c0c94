
# The further steps of `vm_compare --count`, which follow those of guest.sh. A nanosecond in which the processor works
# is one instruction.

# Copied to memory, so that no program waits for the host.
[ -d /run/bin ] || { mkdir /run/bin && cp /host/bin/blkrepl /run/bin/; }
PATH=/run/bin:$PATH
ublk=/dev/ublkb0
# The size of the RAM disks is in KiB.
[ -b /dev/ram0 ] || { modprobe -a aesni-intel tls && modprobe brd rd_nr=6 rd_size=262144; }

# --- blkrepl on the primary's machine, as DRBD always is

# local_up [KERNEL]: a new cluster. With an argument it has TLS, and the argument is its setting `tls.kernel`.
local_up() {
    local node more_config=${1+$'[tls]\nkernel = '$1}
    own_make
    if [ $# = 1 ]; then
        # Before there is a volume, so that no session between its replicas is a plain one.
        for node in 1 2 3; do own_start $node; done
        within 60 own_ask secure
        for node in 1 2 3; do own_kill $node TERM; done
    fi
    own_nodes
    own_ask status --json | jq -e --argjson tls "$#" --argjson kernel "${1-false}" \
        '(.tls.on // false) == ($tls == 1) and any(.nodes[]; .tls.kernel_sessions > 0) == $kernel'
    own_map --config "$state/n$(own_primary)/node.toml" ${more_options-}
}

uncached_up() { durability=always more_options=--write-through local_up; }

local_down() {
    own_down
    within 20 umount $state
    blkdiscard -f /dev/ram1
    blkdiscard -f /dev/ram2
}

# --- the loads

# The clock, and how much of it the processor was idle, in nanoseconds. A wait in io_uring counts as iowait.
cat >/run/clock <<'END'
exec awk '/^now at/ { now = $3 } /_sleeptime/ { idle += $(NF - 1) } END { printf "%s %.0f\n", now, idle }' \
    /proc/timer_list
END

# fill DEVICE: writes random data once, so that no request allocates a page of a RAM disk, or reads only zeroes.
fill() { fio --name=fill --filename="$1" --size="${SIZE_MIB}M" --direct=1 --rw=write --bs=1M; }

# The clock before and after some seconds without a load.
count_rest() {
    sleep 3
    sh /run/clock
    sleep 4
    sh /run/clock
}

# count_fio DEVICE OPTION...: the clock before and after a load, and fio's report.
count_fio() {
    cd /run
    load "$1" 50 250 --size=32M --clocksource=clock_gettime --gtod_reduce=1 --output=report \
        --exec_prerun='sh /run/clock' --exec_postrun='sh /run/clock' "${@:2}" >&2
    cat load.prerun.txt load.postrun.txt report
}

# count_moves DEVICE: the pauses of six moves.
count_moves() {
    for _ in {1..6}; do
        watched "$1" 0.2 own_move
        within 60 own_in_sync
    done | jq --slurp --compact-output 'map(if .errors > 0 then error else .stall_ms | round end)'
}

as_postgres() { setpriv --reuid postgres --regid postgres --clear-groups "$@"; }

# count_pgbench DEVICE: the same for pgbench with one client, on ext4. Its tables are made once, and copied.
count_pgbench() {
    cd /tmp
    local start=(pg_ctl start --log /tmp/postgres.log --options '-c autovacuum=off --jit=off' --pgdata)
    if [ ! -d tables ]; then
        as_postgres initdb --no-sync --locale C --wal-segsize 4 tables
        as_postgres "${start[@]}" tables
        as_postgres pgbench --initialize --init-steps dtGvp --quiet postgres
        as_postgres pg_ctl stop --pgdata tables
    fi >&2
    mkfs.ext4 -q -F -b 4096 -E nodiscard,lazy_itable_init=0 "$1" "${SIZE_MIB}M" >&2
    mount "$1" /mnt
    cp -a tables /mnt/
    sync -f /mnt
    as_postgres "${start[@]}" /mnt/tables >&2
    # The first run fills the caches.
    as_postgres pgbench --no-vacuum --random-seed 1 --transactions 200 postgres >&2
    sh /run/clock
    as_postgres pgbench --no-vacuum --random-seed 1 --transactions 400 postgres >report
    sh /run/clock
    cat report
    as_postgres pg_ctl stop --mode immediate --pgdata /mnt/tables >&2
    within 20 umount /mnt
}
