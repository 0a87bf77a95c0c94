# A guest with two disks under a real libvirtd with the hook. Each scene begins and ends with the guest on n1.
libvirtd() {
    behind "$1" libvirtd sh "$HERE/../domains/libvirtd.sh" "$DIR/$1/libvirt" "${1#n}" "$DIR/$1/run" "$DRIVER"
    soon "$1" virsh define "$DIR/domain.xml"
}
boot() {
    power_on "$1"
    serve "$1"
    libvirtd "$1"
}
both() { for name in vm vm-data; do "$1" $name "${@:2}"; done; }
migrate() { $1 virsh migrate counter "qemu+unix:///system?socket=$DIR/$2/libvirt/run/libvirt-sock" --p2p "${@:3}"; }
writes() { soon eval "[ \$(wc -l <$DIR/serial) -gt $(($(wc -l <"$DIR/serial") + 1)) ]"; }
# runs_on HOST OTHER
runs_on() {
    soon gives running "$1" virsh domstate counter
    soon gives 'shut off' "$2" virsh domstate counter
    soon gives '' "$2" ls /dev/blkrepl
    both writers "$1"
    both in_sync
    writes
}
moves() {
    migrate "$1" "$2" --live "${@:3}"
    runs_on "$2" "$1"
    both primary "$2"
}

migrations() {
    for _ in $(seq "$1"); do
        moves n1 n2
        moves n2 n1 --persistent
    done
    gives 0001 eval "head -n -1 $DIR/serial | awk 'NF { print \$2 }' | uniq"
}

second_starts() {
    fails 'in use on n1' n2 virsh start counter
    migrate n1 n2 --offline --persistent
    fails 'in use on n1' n2 virsh start counter
    sed '/uuid/d; s/counter/twin/' "$DIR/domain.xml" >"$DIR/twin.xml"
    fails 'in use here' n1 virsh create "$DIR/twin.xml"
    runs_on n1 n2
}

saved_memory() {
    n1 virsh managedsave counter
    n1 virsh start counter
    runs_on n1 n2
    n1 virsh managedsave counter
    n2 virsh start counter
    writes
    n2 virsh destroy counter
    fails 'n2 has had vm since' n1 virsh start counter
    n1 virsh start counter --force-boot
    runs_on n1 n2
}

old_memory() {
    n1 virsh save counter "$DIR/old"
    n1 blkrepl snapshot create vm,vm-data@old
    n1 virsh restore "$DIR/old"
    n1 virsh save counter "$DIR/new"
    n1 blkrepl snapshot create vm,vm-data@new
    fails 'this host has used vm since' n1 virsh restore "$DIR/old"
    n1 blkrepl snapshot rollback vm,vm-data@old --yes
    fails 'a rollback has had vm since' n1 virsh restore "$DIR/new"
    n1 blkrepl snapshot rollback vm,vm-data@new --yes
    fails 'activate vm vm-data --for-restore' n2 virsh restore "$DIR/new"
    n2 blkrepl volume activate vm vm-data --for-restore
    n2 virsh restore "$DIR/new"
    moves n2 n1
    n1 virsh save counter "$DIR/new"
    # A resume that has failed is no use of the disks.
    mv "$DIR"/ballast{,.away}
    fails ballast n1 virsh restore "$DIR/new"
    mv "$DIR"/ballast{.away,}
    n1 virsh restore "$DIR/new" --bypass-cache
    runs_on n1 n2
    # With a grant, any program of this host can write.
    n1 virsh managedsave counter
    writers vm-data
    for verb in --to --release; do n1 blkrepl volume grant vm-data $verb n1; done
    fails 'vm-data has been granted since' n1 virsh start counter
    n1 virsh start counter --force-boot
    runs_on n1 n2
}

fifty_takeovers() {
    seq -f v%g 50 | n1 xargs -P 5 -I @ blkrepl volume create @ --size 1MiB
    for host in n1 n2 n1; do seq -f v%g 50 | $host xargs -P 50 -n 1 blkrepl volume activate; done
    n1 blkrepl volume deactivate v{1..50}
}

# As backup tools make one.
overlay() {
    n1 virsh snapshot-create-as counter --disk-only --no-metadata --diskspec vda,snapshot=no \
        --diskspec "vdb,file=$DIR/overlay"
    n1 virsh destroy counter
    n1 virsh start counter
    n1 virsh blockcommit counter vdb --active --pivot
    runs_on n1 n2
}

cut_off() {
    cable n1 down
    n2 virsh start counter
    writes
    n1 pgrep qemu
    cable n1 up
    runs_on n2 n1
    moves n2 n1
}

begin_migration() {
    migrate n1 n2 --live --bandwidth 1 || true &
    migration=$!
    soon eval "n1 virsh domjobinfo counter | grep 'Data processed:.*MiB'"
    both writers n1 n2
}

broken_migrations() {
    begin_migration
    n1 virsh domjobabort counter
    wait $migration
    runs_on n1 n2

    # The primary dies, and the migration goes on.
    begin_migration
    end n1 node
    wait $migration
    writes
    serve n1
    runs_on n2 n1
    moves n2 n1

    # The target dies.
    begin_migration
    power_off n2
    writes
    boot n2
    wait $migration
    runs_on n1 n2

    # The source dies.
    begin_migration
    power_off n1
    soon gives 'shut off' n2 virsh domstate counter
    n2 virsh start counter
    writes
    boot n1
    runs_on n2 n1
    moves n2 n1
}

finish() {
    soon eval 'n1 virsh shutdown counter; gives "shut off" n1 virsh domstate counter'
    nothing_is_left
    n2 cp "$(n2 blkrepl volume activate vm)" "$DIR/disk"
}

head -c 12M /dev/urandom >"$DIR/ballast"
sed "s|\$DIR|$DIR|; s|\$QEMU|$QEMU|" domain.xml >"$DIR/domain.xml"
for name in vm vm-data; do n1 blkrepl volume create $name --size 32MiB; done
n2 dd if="$DIR/guest" of="$(n2 blkrepl volume activate vm)" conv=fsync status=none
libvirtd n1
libvirtd n2
n1 virsh start counter
runs_on n1 n2
