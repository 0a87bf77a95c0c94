# What docs/reference/sandbox.md and docs/how-to/security.md say, on a machine whose node runs as blkrepl.service.
set -eEx
trap 'echo "line $LINENO fails: $BASH_COMMAND" >&2' ERR
soon() { for _ in $(seq 300); do "$@" && return; sleep 0.2; done; return 1; }
refused() { said=$("${@:2}" 2>&1) && return 1; grep -- "$1" <<<"$said"; }
confined() { grep -q '^Seccomp:.2' "$1" && grep -q '^NoNewPrivs:.1' "$1"; }
free() { grep -q '^Seccomp:.0' "$1" && grep -qx "$(grep CapBnd /proc/1/status)" "$1"; }
status_of() { echo "/proc/$(systemctl show -P MainPID "$1")/status"; }

for unit in blkrepl.service blkrepl-map@vol0.service; do
    systemd-analyze security --threshold=29 $unit | tail -n 1
    [ "${PIPESTATUS[0]}" = 0 ]
    confined "$(status_of $unit)"
done

# The group counts as soon as it exists.
! getent group blkrepl || groupdel blkrepl
as_member() { setpriv --reuid=nobody --regid=nogroup --groups=blkrepl "$@"; }
chmod 755 /disk/nodes /disk/nodes/n1
refused 'join group blkrepl' setpriv --reuid=nobody --regid=nogroup --clear-groups blkrepl status
systemd-sysusers
soon as_member blkrepl volume set vol0 --resync-latency 9

# Nothing in the sandbox keeps the node from examining itself.
examined() {
    blkrepl doctor --json | python3 -c 'import json, sys
node = json.load(sys.stdin)["nodes"][0]
print(node)
assert node["kernel"]["io_uring_refused"] is None and node["kernel"]["nbd"] == "loaded"
assert node["process"]["memory_locked"] and node["process"]["open_files_max"] == 131072
assert node["storage"]["disks"][0]["flush_us"] and node["links"][0]["mtu"] and not node["config"]["refused"]'
}
examined || examined

# The node sees who has an image open, and adopts one that another user owns. Its tools get no io_uring.
cat >/usr/local/sbin/drbdadm <<'END'
#!/bin/sh
cat /proc/self/status >/run/tool
exec /usr/sbin/drbdadm "$@"
END
chmod 755 /usr/local/sbin/drbdadm
mkdir -p /home/guest
truncate -s 16M /home/guest/image
mkfs.ext4 -q /home/guest/image
chown -R nobody /home/guest
chmod -R go= /home/guest
setpriv --reuid=nobody sleep 600 <>/home/guest/image >/dev/null 2>&1 &
refused '(sleep) has it open' blkrepl volume create image --adopt n1:/home/guest/image --replicas n1
kill $!
wait $! || true
blkrepl volume create image --adopt n1:/home/guest/image --replicas n1
# DRBD uses only block devices, so the node asks drbdadm about a disk and not about a file.
[ ! -e /run/tool ]
modprobe loop
truncate -s 16M /run/disk
disk=$(losetup --find --show /run/disk)
refused '16777216' blkrepl volume create disk --adopt "n1:$disk" --size 1MiB --replicas n1
losetup --detach "$disk"
filters() { sed -n 's/^Seccomp_filters:.//p' "$1"; }
[ "$(filters /run/tool)" -gt "$(filters "$(status_of blkrepl)")" ]

printf '[services]\nwatchdog = "off: a hung node may run a service twice"\n' >>/disk/nodes/n1/node.toml
systemctl restart blkrepl
soon blkrepl service list

# sendmail and the command have all rights, their input, and their say. Both append, because the node may still
# send a notification about its restart beside the test message.
printf '#!/bin/sh\ncat - /proc/self/status >>/etc/mailed\n' >/usr/local/sbin/sendmail
chmod 755 /usr/local/sbin/sendmail
blkrepl notify set --mail ops --command 'echo "$BLKREPL_SUBJECT" | cat - /proc/self/status >>/etc/told'
blkrepl notify test
for file in /etc/mailed /etc/told; do
    free $file
    grep 'a test from n1' $file
done
blkrepl notify set --command "echo 'no luck' >&2; exit 3"
refused 'exit status: 3) no luck' blkrepl notify test
blkrepl notify off

# So has a service, whose mount the whole machine sees. Its supervisor is replaced when it dies.
blkrepl service create job --volume image --mount /srv/job --start 'daemon:exec sleep 7777'
mountpoint /srv/job
job=$(pgrep -fx 'sleep 7777')
free /proc/"$job"/status
systemctl daemon-reload
kill -KILL "$(cat /sys/fs/cgroup/blkrepl/supervisor/cgroup.procs)"
runs_anew() { now=$(pgrep -fx 'sleep 7777') && [ "$now" != "$job" ]; }
soon runs_anew
blkrepl service stop job
blkrepl service delete job

# A stop makes stable what the program writes at SIGTERM, though another namespace has the mount. Nothing of a run is
# left: no worker that systemd spares, and no service that a timer has started.
printf '[Service]\nKillMode=process\nExecStart=sh -c "sleep 7778 & exec sleep 7779"\n' \
    >/run/systemd/system/spared.service
printf '[Service]\nExecStart=sleep 7780\n' >/run/systemd/system/timed.service
printf '[Timer]\nOnActiveSec=0\nAccuracySec=1ms\n' >/run/systemd/system/timed.timer
blkrepl service create job --volume image --mount /srv/job --start spared.service --start timed.timer \
    --start 'daemon:trap "echo last words >/srv/job/said; exit" TERM; while sleep 0.2 || :; do :; done'
soon pgrep -fx 'sleep 7780'
unshare --mount sleep 7781 >/dev/null 2>&1 &
soon pgrep -fx 'sleep 7781'
blkrepl service stop job
[ -z "$(pgrep -fx 'sleep 77(78|79|80)')" ]
blkrepl service start job
grep 'last words' /srv/job/said
kill $!

# A file system that has turned read-only is a failure.
mount -o remount,ro /srv/job
has_failed() { blkrepl service show job | grep 'has become read-only'; }
soon has_failed
blkrepl service stop job
blkrepl service delete job
nothing_left() { [ -z "$(systemctl list-units --all --no-legend 'blkrepl-supervise*' 'blkrepl-notify*')" ]; }
soon nothing_left
