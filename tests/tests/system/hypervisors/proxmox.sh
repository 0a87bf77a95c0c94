# The plugin, called in Proxmox's order.
pve() { $1 perl -T -I "$SOURCE/ctl/dist/proxmox" "$HERE/pve.pl" "${@:2}"; }
size() { pve n1 volume_size_info "$1" | cut -d ' ' -f 1; }
disk=vm-100-disk-0

APIVER=12 gives 12 pve n1 api
APIVER=99 gives 15 pve n1 api
for host in n1 n2; do $host mkdir /var/lib/blkrepl/fast; done
n1 blkrepl pool add fast --on n1,n2 --dir /var/lib/blkrepl/fast
soon pve n1 on_add_hook
POOL=typo fails pool pve n1 on_add_hook
pve n2 status | grep -x '[1-9][0-9]* [1-9][0-9]* [0-9]* 1'

# Start. Sizes are exact.
gives $disk pve n1 alloc_image 100 raw - 4100
fails exists pve n2 alloc_image 100 raw $disk 4100
fails qcow2 pve n1 alloc_image 100 qcow2 - 4100
gives $((4100 << 10)) size $disk
gives "/dev/blkrepl/vms_$disk 100 images" pve n1 path $disk
pve n1 activate_storage
pve n1 activate_volume $disk
hold n1 vms_$disk
write n1 vms_$disk one
fails 'in use on n1' pve n2 activate_volume $disk
fails 'in use on n1' pve n2 free_image $disk

# A failed migration, and one that succeeds.
PVE_MIGRATED_FROM=n1 pve n2 activate_volume $disk
pve n2 deactivate_volume $disk
writers vms_$disk n1
PVE_MIGRATED_FROM=n1 pve n2 activate_volume $disk
hold n2 vms_$disk
end n1 vms_$disk
pve n1 deactivate_volume $disk
writers vms_$disk n2
primary vms_$disk n2

# Resize, and snapshots.
pve n2 volume_snapshot $disk first
pve n2 volume_resize $disk $((8 << 20)) 1
gives $((8 << 20)) n2 blockdev --getsize64 /dev/blkrepl/vms_$disk
write n2 vms_$disk two
pve n2 volume_snapshot $disk __migration__
fails 'in use on n2' pve n1 volume_snapshot_rollback $disk first
fails lost pve n1 volume_rollback_is_possible $disk never
end n2 vms_$disk
pve n1 volume_rollback_is_possible $disk first
pve n1 volume_snapshot_rollback $disk first
pve n1 activate_volume $disk
holds n1 vms_$disk one

# The backup of a container. The newer snapshot has stayed.
holds n1 "$(basename "$(pve n1 map_volume $disk __migration__)")" two
pve n1 volume_snapshot_delete $disk __migration__
pve n1 volume_snapshot_delete $disk __migration__

# Names that Proxmox invents, and the smallest disks. Another storage sees none of them.
state=vm-101-state-Before_the_upgrade_to_the_release_of_May
export STORAGE=a-storage-with-a-long-name
for name in vm-101-cloudinit vm-101-fleece-0 $state; do pve n1 alloc_image 101 raw $name 128; done
gives "$(echo $STORAGE:{vm-101-{cloudinit,fleece-0},$state})" pve n2 list_images
gives $((128 << 10)) size $state
for name in vm-101-cloudinit vm-101-fleece-0 $state $state; do pve n1 free_image $name; done
unset STORAGE

# Export, import, and another owner.
pve n1 volume_export '>' $disk raw+size >"$DIR/stream"
fails exists pve n2 volume_import '<' $disk raw+size <"$DIR/stream"
fails 'too early' pve n2 volume_import '<' vm-102-disk-0 raw+size < <(head -c 2M "$DIR/stream")
gives vms:vm-100-disk-1 pve n2 volume_import '<' $disk raw+size - - - 1 <"$DIR/stream"
gives vms:vm-102-disk-0 pve n1 rename_volume vm-100-disk-1 102
pve n1 volume_export '>' vm-102-disk-0 raw+size | cmp - "$DIR/stream"

# A template, and its clone.
gives base-102-disk-0 pve n2 create_base vm-102-disk-0
gives 1 pve n1 volume_has_feature clone base-102-disk-0
for host in n1 n2; do pve $host activate_volume base-102-disk-0; done
gives vm-103-disk-0 pve n2 clone_image base-102-disk-0 103
pve n2 volume_resize vm-103-disk-0 $((16 << 20)) 0
pve n2 activate_volume vm-103-disk-0
holds n2 vms_vm-103-disk-0 one
for _ in {1..5}; do pve n2 free_image "$(pve n2 clone_image base-102-disk-0 103)"; done
gives vms:vm-103-disk-0 pve n1 list_images 103

# Without a quorum, and with a hung node, `status` is quick. An activation waits, as after a boot.
is_inactive() { gives '0 0 0 0' n1 timeout 2 perl -T -I "$SOURCE/ctl/dist/proxmox" "$HERE/pve.pl" status; }
cable n1 down
soon is_inactive
n1 pkill -STOP --pidfile /run/node.pid
soon is_inactive
end n1 node
pve n1 activate_volume vm-103-disk-0 &
serve n1
cable n1 up
wait $!

# While a host takes no replica, a disk can begin with one copy.
soon n1 blkrepl node drain n2 --force
fails '2 copies need' pve n1 alloc_image 104 raw - 4096
MIN_COPIES=1 gives vm-104-disk-0 pve n1 alloc_image 104 raw - 4096
pve n1 status | grep -x '[1-9][0-9]* [1-9][0-9]* [0-9]* 1'
pve n1 free_image vm-104-disk-0
n1 blkrepl node undrain n2

# Removal.
for name in $disk base-102-disk-0 vm-103-disk-0; do pve n2 free_image $name; done
gives '' pve n2 list_images
nothing_is_left
