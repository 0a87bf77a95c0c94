# host.sh NAME: process 1 of a host's PID, mount and UTS namespaces. It ends when the lock on $DIR/alive is free.
set -eu
[ $$ = 1 ] || { echo "this would change the mounts of the real machine" >&2; exit 1; }
put() { mkdir -p "$1" "$2" && mount --bind "$1" "$2"; }
# These copies of other tests' mounts would keep their devices busy.
findmnt --raw --noheadings --output TARGET | grep "^${DIR%/*}/blkrepl-" | xargs -r umount --lazy -c || true
cd "$DIR/$1"
rm -rf run/{active,map/*} libvirt/run
mount -t tmpfs run /run
put run /run/blkrepl
put lib /var/lib
put /run/links /dev/blkrepl
put /run/bin /usr/local/bin
sed -e "s|exec /usr/bin/blkrepl|exec -a blkrepl $PROGRAM|" "$SOURCE/tests/kubernetes/bin/blkrepl" \
    -e '/^echo "$\*"/i [ $1 = unmap ] || set -- "$@" --node=10.83.0.{1,2}:10809' >/run/bin/blkrepl
chmod +x /run/bin/blkrepl
install -D "$SOURCE/ctl/dist/libvirt-hook" libvirt/etc/hooks/qemu.d/blkrepl
touch up
flock --shared "$DIR/alive" true
