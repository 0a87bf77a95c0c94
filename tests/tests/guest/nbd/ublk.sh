# What only a ublk device does. Both data nodes run on this machine, so either can get the queue.
export BLKREPL_ADMIN=$home/n3/admin.sock
route() { within 40 mapping ".primary != null and .route == \"$1\""; }
move() { settled && quick 30 blkrepl move $volume --to "$(other "$(primary_of n3)")" >&2; }
no_device() { [ -z "$(ls /sys/class/ublk-char)" ] && [ "$(blkrepl mapped --json)" = '[]' ]; }
warns() { [[ $(blkrepl health --json) == *"$device of volume $volume $1"* ]]; }
# new_primary SETTINGS [WRAPPER...]: restarts the secondary with more settings, and makes it the primary. Sets $name,
# and $holder to its process.
new_primary() {
    name=$(other "$(primary_of n3)")
    kill -KILL "$(node_pid "$name")"
    cat "$home/$name/node.toml" - <<<"$1" >"$home/$name/more.toml"
    "${@:2}" blkrepl serve --config "$home/$name/more.toml" &>>"/root/$name.log" &
    holder=$!
    within 40 blkrepl move $volume --to "$name"
    settled
}
works() {
    route "$1"
    counts
    carries_large_requests
    blkdiscard --force --offset 8M --length 1M "$device"
    blkdiscard --force --zeroout --offset 9M --length 3M "$device"
    dd status=none if="$device" bs=4M skip=2 count=1 iflag=direct | cmp --bytes 4M - /dev/zero
}

routes() {
    map --only-relay --block-size 512
    start_counting
    works keeper
    kill -STOP "$keeper"
    within 30 warns 'gets no answers'
    lose_keeper
    map
    works direct
    lose_keeper
    counts
    within 30 warns 'has no keeper'
    map
    within 30 eval "! warns ''"
    move
    works node
    move
    works direct
    # No other process can get the queue of a node that hangs.
    settled
    local name
    name=$(primary_of n3)
    kill -STOP "$(node_pid "$name")"
    within 60 grep 'hangs, so it is killed' /root/map.log
    counts
    start_node "$name"
    end_counting
    unmap >&2
}

# The kernel learns of the holder's death only from its timer.
all_tags_taken() {
    map --only-relay
    kill -STOP "$(node_pid n1)" "$(node_pid n2)"
    fio --name all --filename "$device" --direct 1 --ioengine libaio --iodepth 200 --rw randwrite --io_size 2M \
        --verify crc32c --output /root/fio.log &
    local load=$!
    within 30 awk '{ exit $2 < 128 }' "/sys/block/${device#/dev/}/inflight"
    lose_keeper
    kill -CONT "$(node_pid n1)" "$(node_pid n2)"
    map
    within 25 no_process $load
    wait $load
    unmap >&2
}

# The kernel has given the queue to the node before its mapping fails.
no_memory_for_the_queue() {
    local name
    map --only-relay
    start_counting
    lose_keeper
    name=$(primary_of n3)
    strace --trace-path "${device/ublkb/ublkc}" --inject mmap:error=ENOMEM -fp "$(node_pid "$name")" 2>/tmp/strace &
    within 20 grep attached /tmp/strace
    map
    within 30 grep 'cannot map its queue, so it is killed' /root/map.log
    route keeper
    counts
    start_node "$name"
    end_counting
    unmap >&2
}

removal_beside_a_hung_node() {
    local name writer
    map
    route direct
    name=$(primary_of n3)
    lose_keeper
    kill -STOP "$(node_pid "$name")"
    dd if=/dev/zero of="$device" bs=4k count=1 oflag=direct 2>/tmp/dd &
    writer=$!
    within 10 awk '{ exit $2 < 1 }' "/sys/block/${device#/dev/}/inflight"
    quick 20 blkrepl unmap $volume --force >&2
    ! wait $writer || die "the write has succeeded"
    start_node "$name"
}

removals_at_once() {
    map
    route direct
    seq 8 | xargs -P 8 -I {} blkrepl unmap $volume --force &>/tmp/said || true
    grep 'no longer mapped' /tmp/said >&2
    ! grep -Ev 'no longer mapped|is not mapped' /tmp/said || die "an unmap has complained"
    wait "$keeper"
}

# The keeper is killed at each moment after the kernel has made its device.
kills_at_birth() {
    local round end
    for round in {0..11}; do
        start_keeper
        set +x
        end=$((SECONDS + 20))
        until compgen -G '/dev/ublkc*' >/dev/null || [ $SECONDS -gt $end ]; do :; done
        read -r -t "$(printf 0.%03d $((round * round * 2)))" -u "$never" || true
        lose_keeper
        set -x
        if ((round % 2)); then
            map
            quick 20 dd if="$device" of=/dev/null bs=4k count=1 iflag=direct status=none
            unmap --force >&2
        else
            quick 20 blkrepl unmap $volume --force >&2
        fi
        within 10 no_device
    done
}

names_and_partitions() {
    refused 'no device of nbd' blkrepl map $volume /dev/ublkb5 --via nbd --config $home/n1/node.toml
    map /dev/ublkb5
    printf '\0\0\0\0\x83\0\0\0\0\x01\0\0\0\x08\0\0%48s\x55\xaa' | tr ' ' '\0' |
        dd of=/dev/ublkb5 bs=1 seek=446 conv=fsync status=none
    unmap >&2
    map
    within 10 test -b "${device}p1"
    lose_keeper
    refused 'unmap it first' blkrepl map $volume --via nbd --config $home/n1/node.toml
    refused 'another /run/blkrepl' unshare --mount sh -c \
        "mount -t tmpfs run /run && exec blkrepl map $volume --config $home/n1/node.toml"
    keep --config $home/n1/node.toml
    unmap >&2
}

# The kernel shows nothing of a removed device, but its users still have to be named. The table is that of
# `names_and_partitions`.
removed_while_stacked() {
    map
    within 10 test -b "${device}p1"
    mkfs.ext4 -qF "${device}p1"
    mount "${device}p1" /mnt
    unmap --force >&2
    refused 'mounted at /mnt' blkrepl map $volume --config $home/n1/node.toml
    quick 20 umount /mnt
    map
    within 10 test -b "${device}p1"
    modprobe dm-mod
    dmsetup create --noudevsync stacked --table "0 8 linear ${device}p1 0"
    unmap --force >&2
    refused '`dmsetup remove stacked` ends that' blkrepl map $volume --config $home/n1/node.toml
    refused 'dm-0 is built on it' blkrepl unmap $volume
    dmsetup remove --noudevsync stacked
}

read_only_sysfs() {
    mount -o remount,bind,ro /sys
    map
    grep 'Is /sys read-only' /root/map.log >&2
    mount -o remount,bind,rw /sys
    lose_keeper
    map
    within 20 grep -x 500 "/sys/block/${device#/dev/}/queue/io_timeout"
    unmap >&2
}

# The holder is the last process of a container that has the device mounted, so it writes back while it ends.
last_of_its_namespace() {
    local name holder
    is_unmounted() { no_process $holder && [ ! -e "/sys/fs/ext4/${device#/dev/}" ]; }
    leave_note() { nsenter --mount --target "$1" sh -ec "mount $device /mnt; echo $2 >>/mnt/notes"; }
    map --only-relay
    mkfs.ext4 -qF "$device"
    lose_keeper
    : >/root/map.log
    unshare --mount blkrepl map $volume --only-relay --config $home/n1/node.toml &>/root/map.log &
    holder=$!
    within 20 is_mapped
    leave_note $holder keeper
    kill -KILL $holder
    map --only-relay
    within 30 is_unmounted
    lose_keeper

    new_primary '' unshare --mount
    map
    route direct
    leave_note $holder node
    kill -KILL $(pgrep --parent $holder) $holder
    within 40 is_unmounted
    start_node "$name"
    within 20 eval "debugfs -R 'cat notes' $device | xargs | grep -x 'keeper node'"
    unmap >&2
}

# Without its socket, the node that has the queue would take no orders.
run_is_lost_or_full() {
    local name writer
    map
    route direct
    start_counting
    mount -t tmpfs -o size=64k lost /run/blkrepl
    move
    route node
    mapping ".keeper == $keeper"
    counts
    refused 'No space' cp /dev/zero /run/blkrepl/full
    move
    route direct
    lose_keeper
    rm /run/blkrepl/ublk/*/holder
    map
    move
    route node
    move
    end_counting
    route direct

    name=$(primary_of n3)
    lose_keeper
    move
    dd if=/dev/zero of="$device" bs=4k count=1 oflag=direct 2>/tmp/dd &
    writer=$!
    within 10 awk '{ exit $2 < 1 }' "/sys/block/${device#/dev/}/inflight"
    umount --lazy /run/blkrepl
    rm -r /run/blkrepl
    # What udev would have made.
    mkdir -p /run/udev /dev/blkrepl && ln -s "$device" /dev/blkrepl/$volume
    within 30 warns 'has no keeper, and its files'
    blkrepl mapped | grep "unmap $volume --force" >&2
    refused 'without an activation' blkrepl volume deactivate $volume --admin $home/n1/admin.sock
    rm -r /run/udev /dev/blkrepl
    quick 30 blkrepl unmap $volume --force >&2
    ! wait $writer || die "the write has succeeded"
    start_node "$name"
}

idle_timeout() {
    local name holder
    new_primary $'[nbd]\nidle_timeout_s = 10'
    map
    route direct
    lose_keeper
    sleep 15
    quick 10 dd if="$device" of=/dev/null bs=4k count=1 iflag=direct status=none
    map
    unmap >&2
}

grows() {
    map
    blkrepl volume resize $volume --size 80MiB | grep 'mapped again' >&2
    if [[ $(uname -r) == 6.12.* ]]; then
        within 20 mapping '.warning | test("map it again")'
        within 30 warns 'has a warning: the volume has grown'
        mapping '.reconnects == 0'
        unmap >&2
        map
    fi
    within 20 dd if=/dev/zero of="$device" bs=1M seek=79 count=1 oflag=direct
    unmap >&2
}

# Several queues in one reactor: a snapshot, and the disk of a guest, which loses its grant.
guests() {
    local BLKREPL_ADMIN=$home/n1/admin.sock disk=/dev/blkrepl/vm
    blkrepl volume create vm --size 8MiB >&2
    blkrepl guest libvirt g prepare <<<"<domain><metadata><b:via xmlns:b='urn:blkrepl:via'>ublk</b:via></metadata>
        <devices><disk><source dev='$disk'/></disk></devices></domain>"
    echo old | dd of=$disk seek=1 conv=sync oflag=direct status=none
    blkrepl snapshot create vm@old >&2
    blkrepl volume activate vm@old --via ublk >&2
    echo new | dd of=$disk seek=1 conv=sync oflag=direct status=none
    [ "$(blkrepl mapped --json | jq -c 'map(.route)')" = '["direct","direct"]' ]
    [ "$(cat $disk@old $disk | tr -d '\0\n')" = oldnew ]
    sleep 100 <$disk &
    local guest=$!
    mv /run/blkrepl /run/lost && rm -r /run/lost
    within 20 eval '[ "$(blkrepl mapped --json | jq "map(.keeper // empty) | length")" = 2 ]'
    within 20 jq -e .domains.g /run/blkrepl/active/vm/record.json
    # A lost record is no unmap, which would end the guest.
    pkill -STOP --full 'map vm '
    rm /run/blkrepl/map/vm.json
    blkrepl volume activate vm >&2
    pkill -CONT --full 'map vm '
    [ "$(tr -d '\0\n' </proc/$guest/fd/0)" = new ]
    blkrepl volume grant vm --release n1 >&2
    within 30 no_process $guest
    blkrepl volume deactivate vm@old >&2
    # A device that is mapped by hand may write, so no saved memory fits any more.
    blkrepl volume activate vm >&2
    blkrepl volume deactivate vm >&2
    blkrepl volume grant vm --off >&2
    [ -e $home/n1/last-use/vm ]
    volume=vm keep --config $home/n1/node.toml --via ublk
    [ ! -e $home/n1/last-use/vm ]
    volume=vm unmap >&2
}

cluster 64M
for case in routes all_tags_taken no_memory_for_the_queue removal_beside_a_hung_node removals_at_once kills_at_birth \
    names_and_partitions removed_while_stacked read_only_sysfs last_of_its_namespace idle_timeout run_is_lost_or_full \
    grows guests; do
    begun=$SECONDS
    settled
    $case
    within 10 no_device
    kernel_is_well
    echo "$case in $((SECONDS - begun)) s"
done
within 10 modprobe -r ublk_drv
