# A host on another machine, over TLS and with grants. It is cut off while it writes, and loses the volume.
export BLKREPL_ADMIN=$home/admin.sock
put() { dd of="$device" bs=4k seek=99 conv=sync,nocreat oflag=direct status=none <<<"$1"; }
flushes() { awk '{ print $16 }' "/sys/block/${device#/dev/}/stat"; }
local_uri="nbd+unix:///$volume?socket=$home/nbd.sock"
as_web=(--via $VIA --tls-certificates /root/web --node)

# The node is on the far machine, since only the first network namespace has nbd.
add_far_machine
ip netns exec far blkrepl init --listen 10.0.0.2 --name n1 --dir $home --config $home/node.toml >&2
ip netns exec far blkrepl serve --config $home/node.toml >/root/n1.log 2>&1 &
within 40 blkrepl volume create $volume --size 32MiB
blkrepl client add web --volume $volume >&2
blkrepl volume grant $volume --to web >&2

keep "${as_web[@]}" 10.0.0.2 --write-through
within 10 mapping '.encrypted and (.route // "keeper") == "keeper"'
carries_large_requests
[ "$(flushes)" = 0 ] || die "a device without a write cache was flushed"
unmap >&2
keep "${as_web[@]}" 10.0.0.2
carries_large_requests
[ "$(flushes)" -gt 0 ]

# A short cut is a pause.
start_counting
ip -n far link set far down
within 30 mapping '.primary == null'
ip -n far link set far up
counts
end_counting

put a
ip -n far link set far down
put late 2>/tmp/late &
late=$!
blkrepl volume grant $volume --to n1 --from web >&2
qemu-io -f raw -c 'read -P 97 396k 1' -c 'write -P 98 396k 4k' "$local_uri" >&2
ip -n far link set far up
within 30 mapping '.primary == null'
# Not even the grant lets its old cache in.
blkrepl volume grant $volume --to web --from n1 >&2
within 40 mapping .outdated
unmap --force >&2
! wait $late || die "the late write has succeeded"
keep "${as_web[@]}" 10.0.0.2
[ "$(dd if="$device" bs=4k skip=99 count=1 status=none | tr -s b)" = b ] || die "the late write has landed"
unmap >&2
kernel_is_well
