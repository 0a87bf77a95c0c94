# What other programs and errors do to the file system of a service. After each, the service must run here again.
exec 3>&1 >>/root/commands.log
export BLKREPL_ADMIN=$home/admin.sock
at=/srv/app

shown() { blkrepl service show app --json | jq -e "$1"; }
is_gone() { [ "$(blkrepl mapped --json | jq '[.. | .volume? | strings] | length')" = 0 ]; }
is_attached() { [ -e $at/daemon ]; }
map_by_hand() {
    : >/root/map.log
    blkrepl map $volume --via $VIA --config $home/node.toml >>/root/map.log 2>&1 &
    keeper=$!
    within 20 is_mapped
    device=$(sed -n 's/.* is mapped as //p' /root/map.log)
}

set_up() {
    modprobe nbd
    blkrepl init --listen 127.0.0.1 --name n1 --dir $home --config $home/node.toml
    printf '[services]\nwatchdog = "off: a hung node may run a service twice"\n' >>$home/node.toml
    blkrepl serve --config $home/node.toml >/root/n1.log 2>&1 &
    within 40 blkrepl volume create $volume --size 320MiB
    cat >/root/app.toml <<END
volume = "$volume"
mount = "$at"
start = "daemon:while sleep 0.2; do [ -e /run/quiet ] || echo line >>$at/daemon; done"
check = { every = "300ms" }
via = "$VIA"
restarts = 20
END
    blkrepl service create app --file /root/app.toml --stopped
}

format() {
    map_by_hand
    "$@" "$device"
    unmap
}

# stops WHY: the stop is orderly and quick, leaves no device, and the service starts again.
stops() {
    local begun=$SECONDS
    quick 25 blkrepl service stop app
    echo "$1: stopped after $((SECONDS - begun)) s" >&3
    is_gone
    quick 40 blkrepl service start app
}

# restarts REASON COMMAND...: the command ends the run for this reason, and another run follows.
restarts() {
    local reason=$1 before
    shift
    before=$(shown '.history | length')
    "$@"
    within 40 shown ".state == \"running\" and (.history | length) > $before"
    shown ".history[0].reason | test(\"$reason\")" || die "another reason: $(shown '.history[0]')"
    echo line >>$at/daemon
    sync -f $at
}

freeze() {
    within 10 is_attached
    fsfreeze --freeze $at
    # The daemon comes to its next write, and a check to the file system.
    sleep 1
}
freeze_and_kill_supervisor() {
    freeze
    kill -KILL "$(</sys/fs/cgroup/blkrepl/supervisor/cgroup.procs)"
}
# The ioctl that ext4 and XFS share, without a flush.
shut_down() { python3 -c "import fcntl, os; fcntl.ioctl(os.open('$at', 0), 0x8004587d, (2).to_bytes(4, 'little'))"; }
ext4_error() { echo test >"$(echo /sys/fs/ext4/$VIA*)/trigger_fs_error"; }

# Always has a file open, but in a new process each time.
keep_opening() {
    set +x
    while [ ! -e /run/enough ]; do
        { sleep 1 <$at/daemon || true; } 2>/dev/null &
        tick
    done
}

set_up
format mkfs.ext4 -q -F -e remount-ro -E nodiscard,assume_storage_prezeroed
quick 40 blkrepl service start app

freeze
stops frozen
restarts "supervisor died" freeze_and_kill_supervisor

within 10 is_attached
keep_opening &
opener=$!
echo kept >$at/note
stops "kept busy"
touch /run/enough
wait $opener
[ "$(<$at/note)" = kept ]

# A service that does not write notices nothing itself, and its checks write nothing either.
touch /run/quiet
sleep 1
fsfreeze --freeze $at
fsfreeze --unfreeze $at
device=$(readlink -f /dev/blkrepl/$volume)
before=$(writes)
sleep 1
sync -f $at
[ "$(writes)" -le $((before + 1)) ] || die "the checks have written to the volume"
restarts "has stopped" shut_down
restarts "has stopped|read-only" ext4_error

# An error after which ext4 goes on is no failure.
mount -o remount,errors=continue $at
before=$(shown '.history | length')
ext4_error
sleep 2
shown ".state == \"running\" and (.history | length) == $before"

blkrepl service stop app
format mkfs.xfs -q -f -K
quick 40 blkrepl service start app
restarts "has stopped" shut_down
blkrepl service stop app

# The same by hand: a file system that is unmounted while frozen would keep its device.
map_by_hand
mount "$device" $at
fsfreeze --freeze $at
unmap --force
umount $at
within 20 is_gone
kernel_is_well
