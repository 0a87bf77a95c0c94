# One machine, whose pod writes through the kernel's nbd or ublk. The agent loads that module itself.
export DIR=/root/k API=10.83.0.1 MODULES=/lib/modules
mkdir -p $DIR/{logs,state}
mount -t tmpfs state $DIR/state
ln -s /host/images.tar $DIR/state
ln -s $DIR/logs/m1/{kubelet,containerd}.log /root
modprobe -a loop overlay dm_mod
ip address add $API/32 dev lo
vgcreate vg0 "$disk"
echo $(sed "s/\</+/g" /sys/fs/cgroup/cgroup.controllers) >/sys/fs/cgroup/cgroup.subtree_control
exec {alive}>$DIR/alive
flock "$alive"
. /host/kubernetes/shell.sh

apart() { unshare --pid --uts --ipc --mount-proc --kill-child "/host/kubernetes/$1" $DIR "${@:2}" &>"/root/$1.log" & }
slowly() { "$@" || { sleep 3 && false; }; }
apart control-plane $API
within 120 test -e $DIR/logs/scheduler.log
apart machine m1 $API --feature-gates KubeletInUserNamespace=true
within 120 slowly kubectl get node m1
kubectl get events -A --watch &>/root/events.log &

chart() {
    helm upgrade --install blkrepl /host/chart -n blkrepl --create-namespace --wait \
        --set storageClass.parameters.via=$VIA \
        --set 'image.tag=real,storage.pools[0].name=fast,storage.pools[0].volumeGroup=vg0' "$@"
}
chart
blkrepl cluster lease 10s
kubectl create -f /host/PersistentVolumeClaim.json -f /host/Pod.json
kubectl wait --for condition=Ready --timeout 3m pod/a
device=$(kubectl exec a -- findmnt --noheadings --output SOURCE /data)
[[ $device == /dev/$VIA* && $(lvs vg0) == *blkrepl-pvc* ]] || die "the volume is on $device"

# Both pods of blkrepl are replaced, and the device stays.
chart --set resources.node.requests.cpu=10m,resources.agent.requests.cpu=10m
within 60 goes_on $(($(writes) + 10))
kubectl patch pvc a -p '{"spec": {"resources": {"requests": {"storage": "128Mi"}}}}'
kubectl wait --for 'jsonpath={.status.capacity.storage}=128Mi' --timeout 3m pvc/a
kubectl exec a -- fallocate --length 80M /data/large
[ "$(kubectl get pod a -o 'jsonpath={..restartCount}')" = 0 ] || die "the pod has met an error"
[[ $(dmesg) != *'I/O error'* ]] || die "the kernel has met an error"

kubectl delete pod/a pvc/a
if [ $VIA = nbd ]; then within 60 is_free "${device#/dev/}"; else within 60 test ! -e "$device"; fi
within 60 slowly eval '[[ $(lvs vg0) != *blkrepl-pvc* ]]'
