# DRBD's pair on the disks $a and $b, taken over and given back; then metadata on another disk ($odd, $elsewhere), and
# that of DRBD 9, which this kernel does not have, as its tools read it.
volume=db
ask=(blkrepl --admin "$home/n3/admin.sock")

modprobe drbd usermode_helper=/bin/true
cat >/etc/drbd.d/pair.res <<END
resource pair {
    device minor 0; disk $a; meta-disk internal; protocol C;
    on vm { address 127.0.0.1:7901; }
    on other { address 127.0.0.1:7902; }
}
resource alone {
    device minor 2; disk $odd; meta-disk $elsewhere; protocol C;
    on vm { address 127.0.0.1:7903; }
    on other { address 127.0.0.1:7904; }
}
END

# The tools know one side, as on each of two machines; the kernel is told of the other one directly.
up() {
    drbdadm up pair
    drbdsetup new-resource peer
    drbdsetup new-minor peer 1 0
    drbdmeta 1 v08 "$b" internal apply-al
    drbdsetup attach 1 "$b" "$b" internal
    drbdsetup connect peer ipv4:127.0.0.1:7902 ipv4:127.0.0.1:7901 --protocol=C
    within 60 are_both connected
}
are_both() {
    local state='cs:Connected'
    [ "$1" = connected ] || state+='.*ds:UpToDate/UpToDate'
    [ "$(grep -c "$state" /proc/drbd)" = 2 ]
}
down() {
    drbdadm secondary pair
    drbdsetup down peer
    drbdadm down pair
}

# is_no_drbds COMMAND...: DRBD finds nothing of its own on n1's disk. Its node is stopped for that: while it holds the
# disk, DRBD could not have it anyway.
is_no_drbds() {
    local pid
    pid=$(node_pid n1)
    kill -TERM "$pid"
    within 30 no_process "$pid"
    refused "No valid meta data found" "$@"
    [ "$1" != drbdadm ] || drbdadm down "${!#}"
    start_node n1
}

drbdadm create-md --force pair
drbdmeta 1 v08 "$b" internal create-md --force
up
drbdadm new-current-uuid --clear-bitmap pair
within 30 are_both equal
drbdadm primary pair
mkfs.ext4 -q -b 1024 /dev/drbd0
size=$(blockdev --getsize64 /dev/drbd0)
mount /dev/drbd0 /mnt
dd if=/dev/urandom of=/mnt/first bs=1M count=8 status=none
sum=$(md5sum </mnt/first)

cluster 16M
take=("${ask[@]}" volume create db --adopt "n1:$a" --disk "n2:$b")
refused "drbdadm down" "${take[@]}"
umount /mnt
down
said=$("${take[@]}")
[[ $said == *'map db --block-size 1024'* ]] || die "it says '$said'"
settled_db() {
    "${ask[@]}" status --json | jq -e ".volumes[] | select(.name == \"db\") | $IN_SYNC" >/dev/null
}
within 60 settled_db
size_of() { "${ask[@]}" status --json | jq ".volumes[] | select(.name == \"$1\").size"; }
[ "$(size_of db)" = "$size" ] || die "another size than DRBD's: $(size_of db)"
# The event is recorded a moment after the status shows its result.
finished_resync() {
    blkrepl --admin "$home/n1/admin.sock" events --json |
        jq -ce '[.[] | select(.kind == "resync_finished" and .volume == "db")][0].data'
}
within 10 finished_resync
resync=$(finished_resync)
echo "DRBD to blkrepl: $resync"
[ "$(jq .moved_bytes <<<"$resync")" = 0 ] || die "equal sides were copied"

# As at a boot with DRBD's service enabled.
is_no_drbds drbdadm up pair
within 60 settled_db

map --block-size 1024
mount $device /mnt
[ "$(md5sum </mnt/first)" = "$sum" ] || die "the file is another one"
dd if=/dev/urandom of=/mnt/second bs=1M count=8 status=none
sum=$(cat /mnt/first /mnt/second | md5sum)
said=$("${ask[@]}" volume release db --to-drbd 2>&1) && die "a mounted volume was given away"
[[ $said == *'uses volume db'* ]] || die "it says '$said'"
umount /mnt
unmap >/dev/null
within 60 settled_db
"${ask[@]}" volume release db --to-drbd

dmesg -C
up
within 10 are_both equal
if dmesg | grep -i 'began resync'; then die "DRBD found a difference"; fi
grep -q 'oos:[1-9]' /proc/drbd && die "DRBD found blocks out of sync: $(cat /proc/drbd)"
drbdadm primary pair
e2fsck -fn /dev/drbd0 >/dev/null || die "the file system is damaged"
mount /dev/drbd0 /mnt
[ "$(cat /mnt/first /mnt/second | md5sum)" = "$sum" ] || die "a file is another one"
umount /mnt
down
cmp -n "$size" "$a" "$b" || die "the sides differ"
echo "blkrepl to DRBD: equal without a copy"

# Metadata on another disk, and no whole number of blocks: the end is left out only if the file system does without it.
alone() {
    drbdadm up alone
    drbdadm primary --force alone
    "$@"
    drbdadm secondary alone
    drbdadm down alone
}
drbdadm create-md --force alone
# Up to the very end, which mkfs does not do by itself; groups of this size leave enough for the last one.
alone mkfs.ext4 -q -b 1024 -g 7936 /dev/drbd2 $(($(blockdev --getsize64 "$odd") / 1024))
refused "whole blocks" "${ask[@]}" volume create odd --adopt "n1:$odd" --replicas n1
alone mkfs.ext4 -q -b 4096 /dev/drbd2
size=$(blockdev --getsize64 "$odd")
"${ask[@]}" volume create odd --adopt "n1:$odd" --replicas n1
[ "$(size_of odd)" = $((size / 4096 * 4096)) ] || die "$size bytes became $(size_of odd)"
is_no_drbds drbdadm up alone
within 60 "${ask[@]}" volume release odd --to-drbd
has_size() { [ "$(blockdev --getsize64 /dev/drbd2)" = "$size" ] && e2fsck -fn /dev/drbd2 >/dev/null; }
alone has_size

# DRBD 9.
dd if=/dev/zero of="$odd" bs=1M count=1 status=none
drbdmeta 5 v09 "$odd" internal create-md 2 --force
"${ask[@]}" volume create nine --adopt "n1:$odd" --replicas n1
is_no_drbds drbdmeta 5 v09 "$odd" internal dump-md
within 60 "${ask[@]}" volume release nine --to-drbd
drbdmeta 5 v09 "$odd" internal apply-al
dump=$(drbdmeta 5 v09 "$odd" internal dump-md)
[[ $dump == *'la-size-sect'* && $dump == *'bits-set 0'* ]] || die "DRBD 9 reads: $dump"

end_cluster
kernel_is_well
