# First process of a host, in new namespaces: boot.sh NAME DIRECTORY BLKREPL, in the source tree.
# Only what lies in DIRECTORY outlives the host. The host ends with its standard input.
set -eu
name=$1 dir=$2 here=tests/tests/system/pacemaker
hostname "$name"

# Pacemaker can reset a machine. A host gets no watchdog, no SysRq and no kernel settings.
[ ! -e /proc/sysrq-trigger ] || mount -n --bind /dev/null /proc/sysrq-trigger
mount -n --bind -o ro /proc/sys /proc/sys
mount -n -t tmpfs -o mode=755 run /run
mkdir -p /run/dev/shm /run/lab
ln -s "lab/$name/node" /run/blkrepl
mount -n --bind "$dir" /run/lab
cp -a /dev/null /dev/zero /dev/random /dev/urandom /dev/fd /dev/stdin /dev/stdout /dev/stderr /run/dev
chmod 1777 /run/dev/shm
mount -n --bind /run/dev /dev

for top in /etc /usr/sbin /usr/lib/ocf /var/cache; do
    mkdir -p "/run/upper$top" "/run/work$top"
    mount -n -t overlay -o "lowerdir=$top,upperdir=/run/upper$top,workdir=/run/work$top" overlay "$top"
done
for kept in /var/lib/pacemaker /var/lib/corosync /var/log; do
    mkdir -p "$dir/$name/${kept##*/}"
    mount -n --bind "$dir/$name/${kept##*/}" "$kept"
done
install -d -o hacluster -g haclient /var/lib/pacemaker /var/lib/pacemaker/{cib,cores,pengine} /var/log/pacemaker
mkdir -p /var/log/crmsh
[ -e /var/lib/pacemaker/cib/cib.xml ] || install -o hacluster -m 600 $here/cib.xml /var/lib/pacemaker/cib
cp $here/corosync.conf /etc/corosync
printf '%s\n' '127.0.0.1 localhost' '10.83.0.1 db1' '10.83.0.2 db2' '10.83.0.3 wit' >/etc/hosts
echo 'hosts: files' >/etc/nsswitch.conf

ln -sf "$3" /usr/sbin/blkrepl
install $here/fence.sh /usr/sbin/fence_test
agents=/usr/lib/ocf/resource.d/heartbeat
mv $agents/Filesystem $agents/.Filesystem
install $here/writer.sh $agents/Filesystem

echo booted
# Unlike `read`, waiting for a child also reaps orphans.
cat
exit
