# A device with the folder of `client add`: each of its connections is the kernel's own TLS, and so are the sessions
# between replicas whose nodes ask for that. Without the modules, the keeper encrypts.
ask() { blkrepl --admin "$home/n3/admin.sock" "$@"; }
# The device has TLS, and the primary knows it by its certificate.
is_encrypted() {
    mapping '.primary and .encrypted and (.relayed | not)' || die "not encrypted: $(blkrepl mapped)"
    [ "$(ask status --json | jq -r '.volumes[0].attached')" = db ] || die "not attached as db: $(ask status)"
}
kernel_has_sessions() {
    blkrepl --admin "$home/$1/admin.sock" status --json |
        jq -e "[.nodes[] | select(.name == \"$1\").tls.kernel_sessions] | .[0] > 0"
}

modprobe nbd nbds_max=2
hide_module tls
cluster 64M
end_cluster
for name in n1 n2; do printf '[tls]\nkernel = true\n' >>"$home/$name/node.toml"; done
rm /root/dev.log
start_cluster 64M
ask client add db --volume $volume --dir /root/db >/dev/null
nodes=(--node "127.0.0.1:${ports[1]}" --node "127.0.0.1:${ports[2]}")
secure=("${nodes[@]}" --tls-certificates /root/db)
keep "${secure[@]}"
within 10 mapping '.primary and .encrypted and .relayed'
grep -q 'lacks the module tls' /root/map.log || die "the log does not tell"
start_counting
settled
quick 20 blkrepl --admin "$home/n3/admin.sock" move $volume --to "$(other "$(primary_of n3)")" >/dev/null
counts
lose_keeper
hide_module chacha20poly1305
keep "${secure[@]}"
counts
grep -q 'lacks the module chacha20poly1305' /root/map.log || die "the log does not tell"
end_counting
carries_large_requests
dd status=none if=/dev/zero of="$device" bs=1M count=8 oflag=direct
unmap >/dev/null
show_modules

keep "${secure[@]}"
is_encrypted
[ "$(tls_stat TlsCurrRxSw)" -ge 1 ] || die "the kernel has no keys: $(</proc/net/tls_stat)"
start_counting

# The node that returns finds the module loaded, and so does the other one when their new session begins.
settled
first=$(primary_of n3)
kill -KILL "$(node_pid "$first")"
start_node "$first"
within 30 mapping '.reconnects >= 1'
settled
counts
is_encrypted
within 20 kernel_has_sessions n1
within 20 kernel_has_sessions n2
[ "$(tls_stat TlsCurrTxSw)" -ge 3 ] || die "not both ends of the session and the device: $(</proc/net/tls_stat)"

# A failover does not need the folder, and a keeper without it does not take the device.
mv /root/db /root/away
quick 20 blkrepl --admin "$home/n3/admin.sock" move $volume --to "$(other "$(primary_of n3)")" >/dev/null
counts
is_encrypted
mv /root/away /root/db
lose_keeper
refused 'is mapped with --tls-certificates /root/db' blkrepl map $volume "${nodes[@]}"
counts
before=$(blkrepl mapped --json | jq '.[0].reconnects')
keep "${secure[@]}"
within 20 mapping ".reconnects > $before"
counts
is_encrypted
end_counting
carries_large_requests

settled
unmap >/dev/null

# A read-only device reads a volume that another host may write, and stays read-only for its next keeper.
ask volume grant $volume --to db >/dev/null
ask volume grant $volume --to n1 --from db >/dev/null
keep "${secure[@]}" --read-only --no-kernel-tls
within 10 mapping '.relayed and .read_only'
[ "$(<"/sys/block/${device#/dev/}/ro")" = 1 ] || die "the device is writable"
lose_keeper
refused 'is mapped with --read-only' blkrepl map $volume "${secure[@]}"
keep "${secure[@]}" --read-only
lose_keeper
rm /run/blkrepl/map/$volume.json
keep "${secure[@]}" --read-only
within 10 mapping .read_only
dd status=none if="$device" bs=1M skip=8 count=4 iflag=direct | cmp - /tmp/large || die "it reads something else"
unmap >/dev/null
end_cluster
kill -TERM $(jobs -p) 2>/dev/null || true
for name in n1 n2 n3; do within 20 no_process "$(node_pid $name)"; done
cmp $home/n1/vol0.data $home/n2/vol0.data || die "the replicas differ"
[ "$(tls_stat TlsDecryptError)" = 0 ] || die "$(</proc/net/tls_stat)"
kernel_is_well
