# What a user of `blkrepl map` may run into: each is refused, or ends, with words that say what to do.
node() { echo "127.0.0.1:${ports[$1]}"; }
all_nodes() { kill "-$1" "${pids[@]}"; }
restart_all() {
    start_node n1
    start_node n2
    start_node n3
    within 40 in_sync
    within 20 has_primary
    addresses
}
# Ended by SIGTERM, the way systemd does it; the device stays.
end_keeper() {
    kill -TERM "$keeper"
    within 10 no_process "$keeper"
    wait "$keeper" || die "the keeper ended with $?"
}
in_flight() { [ "$(awk '{ print $1 + $2 }' "/sys/block/${device#/dev/}/inflight")" -gt 0 ]; }
connected() { [ "$(blkrepl mapped --json | jq -r '.[0].primary')" != null ]; }
waits() { [ "$(blkrepl mapped --json | jq -r '.[0].waiting')" != null ]; }

# A device in use goes only by force; its users get errors and do not hang.
mounted_device() {
    map
    mkfs.ext4 -q $device
    mount $device /mnt
    refused 'mounted at /mnt' blkrepl unmap $volume
    refused '--force' blkrepl unmap $device
    echo kept >/mnt/file
    sync /mnt/file
    unmap --force >/dev/null
    local code=0
    timeout 20 sh -c 'echo lost >/mnt/late && sync /mnt/late' 2>/tmp/said || code=$?
    [ $code != 0 ] && [ $code != 124 ] || die "a write to a device that is gone: exit code $code"
    quick 20 umount /mnt
    map
    quick 20 mount $device /mnt
    [ "$(</mnt/file)" = kept ] || die "what was synced is lost"
    quick 10 umount /mnt
    # Open, not mounted.
    sleep 50 <$device &
    local user=$!
    refused "process $user (sleep)" blkrepl unmap $volume
    kill $user
    wait $user || true
    # Neither mounted nor open in a process.
    local loop
    loop=$(losetup --find --show $device)
    refused "$loop shows it" blkrepl unmap $volume
    losetup -d "$loop"
    unmap >/dev/null
}

# What shows in no table of mounts, no holder and no descriptor: the kernel itself says that it has the device.
journal_of_another() {
    map
    quick 20 mkfs.ext4 -q -b 4096 -O journal_dev $device
    truncate -s 32M /root/elsewhere.img
    quick 20 mkfs.ext4 -q -b 4096 -J "device=$device" /root/elsewhere.img >/dev/null
    mount -o loop /root/elsewhere.img /mnt
    refused 'the kernel uses it' blkrepl unmap $volume
    echo kept >/mnt/file
    quick 20 umount /mnt
    unmap >/dev/null
}

# An unrelated file system whose server does not answer holds up neither command.
dead_file_system() {
    map
    mkdir -p /root/fuse
    nbdkit --unix /run/served.sock --pidfile /run/served.pid memory 8M
    nbdfuse -P /run/nbdfuse.pid /root/fuse/disk 'nbd+unix:///?socket=/run/served.sock' &
    within 20 test -s /run/nbdfuse.pid
    sleep 100 </root/fuse/disk &
    local user=$! server
    within 10 has_open "$user" /root/fuse/disk
    server=$(</run/nbdfuse.pid)
    kill -STOP "$server"
    # What the kernel had been told of the file is good for a second.
    within 10 hangs stat -L "/proc/$user/fd/0"
    quick 10 blkrepl mapped >/dev/null
    quick 10 blkrepl unmap $volume >/dev/null
    within 10 no_process "$keeper"
    kill -CONT "$server"
    kill $user
    wait $user || true
    kill "$server" "$(</run/served.pid)"
    within 10 no_process "$server"
}

hangs() {
    local code=0
    timeout --signal=KILL 0.5 "$@" || code=$?
    [ $code = 137 ]
}
has_open() { [ "$(readlink "/proc/$1/fd/0")" = "$2" ]; }

# The next user of a device's number finds it as the kernel makes it.
leaves_nothing() {
    map
    local name=${device#/dev/}
    [ "$(<"/sys/block/$name/queue/io_timeout")" = 500 ] || die "requests are not looked at soon"
    grep -Eq '^none|\[none\]' "/sys/block/$name/queue/scheduler" || die "the device has a scheduler"
    unmap >/dev/null
    if [ $VIA = ublk ]; then
        [ -z "$(ls /sys/class/ublk-char)" ] || die "a device is left"
        return
    fi
    ! grep -Eq '(^| )mq-deadline' "/sys/block/$name/queue/scheduler" || die "the scheduler is left off"
    [ "$(<"/sys/block/$name/queue/io_timeout")" = 30000 ] || die "$(<"/sys/block/$name/queue/io_timeout") ms are left"
    [ "$(<"/sys/block/$name/queue/max_sectors_kb")" = 128 ] || die "longer requests are left"
}

# A program has written to the name of a device that was not there, and to that of its link.
stray_files() {
    local path=/dev/${VIA/ublk/ublkb}40
    mkdir -p /dev/blkrepl
    echo early | tee $path >/dev/blkrepl/$volume
    if [ $VIA = nbd ]; then
        ! timeout 10 blkrepl map $volume $path --node "$(node 1)" --node "$(node 2)" 2>/tmp/said || die "it is mapped"
        grep -q "$path is a plain file" /tmp/said || die "map says: $(</tmp/said)"
        within 10 is_free nbd40
        mv $path $path~1
        eval "$(grep -o 'mknod[^`]*' /tmp/said)"
    fi
    map $path
    [ "$(blockdev --getsize64 $path)" = $((64 << 20)) ] || die "$path is not the device"
    [ ! -f /dev/blkrepl/$volume ] || die "a file is in the way of the link"
    [ "$(cat $path~1 /dev/blkrepl/$volume~1 | xargs)" = 'early early' ] || die "a file is lost"
    rm -r $path~1 /dev/blkrepl
    unmap >/dev/null
}

# A keeper in a container has a /run of its own, and the same devices.
second_keeper_elsewhere() {
    map
    local command="mount -t tmpfs run /run && exec blkrepl map $volume --node $(node 1)"
    refused 'another `blkrepl map`' unshare --mount sh -c "$command"
    quick 10 dd if=/dev/zero of=$device bs=4k count=1 oflag=direct status=none
    unmap >/dev/null
}

# The connection of an idle device dies while it has no keeper: the kernel reports that once, with no listener.
idle() {
    map
    : <$device
    lose_keeper
    within 20 try_to_cut
    map
    quick 20 dd if=/dev/zero of=$device bs=4k count=1 oflag=direct status=none
    unmap >/dev/null
}

# The trap of a process that nothing can end: no node is there, requests wait, and yet the device can be ended.
without_nodes() {
    map
    # The first open of a fresh device reads its partition table, and blocks in that read, too.
    [ "$1" = fresh ] || : <$device
    all_nodes KILL
    (
        set +e
        dd if=/dev/zero of=$device bs=4k count=1 oflag=direct 2>/tmp/dd
        echo $? >/tmp/code
    ) &
    local user=$! begun
    within 20 waits
    [ -e /proc/$user ] && [ ! -e /tmp/code ] || die "the request does not wait: $(cat /tmp/dd)"
    # One that waits in its opening is none that has it open.
    [ "$1" = fresh ] || refused 'in use' blkrepl unmap $volume
    begun=$SECONDS
    unmap --force >/dev/null
    within 10 test -s /tmp/code
    [ "$(</tmp/code)" = 1 ] && [ -s /tmp/dd ] || die "dd: exit code $(</tmp/code): $(</tmp/dd)"
    rm /tmp/code
    echo "unmapped without nodes and with a request that waits in $((SECONDS - begun)) s"
    restart_all
}
# The same for a file system with pages to be written.
mounted_without_nodes() {
    local user begun
    map
    mkfs.ext4 -q $device
    mount $device /mnt
    all_nodes KILL
    # Making a file waits as well, for what it has to read.
    (echo lost >/mnt/file && sync /mnt/file) 2>/tmp/said &
    user=$!
    within 20 waits
    begun=$SECONDS
    unmap --force >/dev/null
    within 20 no_process $user
    quick 20 umount /mnt
    echo "unmapped a mounted file system without nodes in $((SECONDS - begun)) s"
    restart_all
}

# Requests wait for the time that was asked for, and fail then: those that wait to be sent, and those that were sent.
gives_up() {
    map
    # What is asked for last holds for a device that is there, too.
    end_keeper
    map --give-up-after 5
    : <$device
    all_nodes STOP
    (
        set +e
        timeout 60 dd if=/dev/zero of=$device bs=4k count=1 seek=9 oflag=direct 2>/tmp/sent
        echo $? >/tmp/code
    ) &
    local sender=$!
    within 5 in_flight
    all_nodes KILL
    # Direct I/O, because a buffered write would return at once.
    local begun=$SECONDS code=0
    timeout 60 dd if=/dev/zero of=$device bs=4k count=1 oflag=direct 2>/tmp/dd || code=$?
    local took=$((SECONDS - begun))
    [ $code = 1 ] && grep -q 'Input/output error' /tmp/dd || die "dd: exit code $code: $(cat /tmp/dd)"
    [ $took -ge 4 ] && [ $took -le 15 ] || die "it gave up after $took s, not 5"
    echo "gave up after $took s"
    within 15 no_process $sender
    [ "$(</tmp/code)" = 1 ] && grep -q 'Input/output error' /tmp/sent || die "what was sent: $(</tmp/sent)"
    rm /tmp/code
    # The device has a primary again when there is one.
    restart_all
    within 30 connected
    quick 20 dd if=/dev/zero of=$device bs=4k count=1 oflag=direct status=none
    unmap >/dev/null
}

# One keeper for a volume; one device for a volume; a device of another NBD client is left alone.
twice() {
    map
    refused "$keeper" blkrepl map $volume --node "$(node 1)"
    # A keeper that was ended leaves the device, and the next one takes it over.
    end_keeper
    [ "$(blkrepl mapped --json | jq -c '.[] | [.volume, .device, .keeper]')" = "[\"$volume\",\"$device\",null]" ] ||
        die "$(blkrepl mapped --json)"
    blkrepl mapped | grep -q 'run blkrepl map again' || die "$(blkrepl mapped)"
    [[ $(blkrepl doctor) == *"$device of volume $volume has no keeper"* ]] || die "$(blkrepl doctor)"
    refused 'without --write-through' blkrepl map $volume --write-through --node "$(node 1)"
    refused "is mapped as $device already" blkrepl map $volume /dev/nbd7 --node "$(node 1)"
    local before=$device
    map
    [ "$device" = "$before" ] || die "taken over as $device, not $before"
    unmap >/dev/null
    refused 'is not mapped' blkrepl unmap $volume
    refused 'is not an NBD device' blkrepl map $volume /dev/sda --node "$(node 1)"
    modprobe nbd
    nbdkit --unix /run/nbdkit.sock --pidfile /run/nbdkit.pid memory 8M
    quick 20 nbd-client -unix /run/nbdkit.sock /dev/nbd3 >/dev/null
    refused '/dev/nbd3 is in use' blkrepl map $volume /dev/nbd3 --node "$(node 1)" --node "$(node 2)"
    refused '/dev/nbd3 is not mapped' blkrepl unmap /dev/nbd3
    [ "$(bytes_of nbd3)" = $((8 << 20)) ] || die "a device of somebody else was touched"
    quick 20 nbd-client -d /dev/nbd3 >/dev/null
    kill "$(</run/nbdkit.pid)"
}

# What is not there is told at once, not waited for.
unknown() {
    refused 'other' blkrepl map other --node "$(node 1)" --node "$(node 2)"
    refused '--node' blkrepl map $volume
    refused 'no-such-file' blkrepl map $volume --config /root/no-such-file
    [ ! -e /run/blkrepl/map/other.json ] || die "something was left of it"
}

# Content that may lack what was acknowledged is not put under a file system that knows of it.
other_lineage() {
    map
    quick 10 dd if=/dev/zero of=$device bs=4k count=1 oflag=direct status=none
    local first second
    first=$(primary_of n3)
    second=$(other "$first")
    kill -KILL "${pids[${second#n} - 1]}"
    # Acknowledged by the first alone, and then that one dies.
    quick 20 dd if=/dev/urandom of=$device bs=4k count=1 oflag=direct status=none
    kill -KILL "${pids[${first#n} - 1]}"
    start_node "$second"
    within 20 test -S "$home/$second/admin.sock"
    within 30 forced "$second"
    within 30 lineage_is_told
    within 30 eval "[[ \$(blkrepl --admin $home/n3/admin.sock health --json) == *'waits: '*'another lineage'* ]]"
    [ "$(blkrepl mapped --json | jq -r '.[0].primary')" = null ] || die "it goes on"
    unmap --force >/dev/null
    start_node "$first"
    within 60 in_sync
    addresses
    map
    quick 10 dd if=$device of=/dev/null bs=4k count=1 iflag=direct status=none
    unmap >/dev/null
}
forced() { timeout 20 blkrepl --admin "$home/$1/admin.sock" promote $volume --force; }
lineage_is_told() { blkrepl mapped --json | jq -r '.[0].waiting' | grep 'another lineage' | grep -q -e --force; }

# A kernel without the driver.
without_module() {
    local module=${VIA/ublk/ublk_drv} file
    within 10 modprobe -r $module
    file=$(find "/lib/modules/$(uname -r)" -name $module.ko)
    mv "$file" /root/
    refused "modprobe $module" blkrepl map $volume --via $VIA --node "$(node 1)" --node "$(node 2)"
    if [ $VIA = nbd ]; then
        refused 'nbdfuse' blkrepl map $volume --node "$(node 1)" --node "$(node 2)"
        refused 'needs Linux 6.12' blkrepl map $volume --via ublk --node "$(node 1)"
    fi
    mv /root/$module.ko "$file"
    map
    unmap >/dev/null
}

run_cases() {
    local case
    for case in unknown twice mounted_device journal_of_another dead_file_system leaves_nothing stray_files \
        second_keeper_elsewhere idle 'without_nodes fresh' 'without_nodes open' mounted_without_nodes \
        gives_up other_lineage without_module; do
        local begun=$SECONDS
        $case
        kernel_is_well
        echo "$case in $((SECONDS - begun)) s"
    done
}

cluster 64M --leases 700
run_cases
end_cluster
