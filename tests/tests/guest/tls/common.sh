# What the scripts share: a second machine, a kernel without TLS, the kernel's counters, and a load that finds lost
# writes.

# The network namespace `far` is 10.0.0.2, and this one 10.0.0.1.
add_far_machine() {
    ip netns add far
    ip link add near type veth peer name far netns far
    ip address add 10.0.0.1/24 dev near
    ip link set near up
    printf 'link set lo up\naddress add 10.0.0.2/24 dev far\nlink set far up\n' | ip -n far -batch -
}

hide_module() {
    mkdir -p /etc/modprobe.d
    echo "install $1 /bin/false" >/etc/modprobe.d/hidden.conf
}
show_modules() { rm /etc/modprobe.d/hidden.conf; }

# tls_stat NAME: a counter of kernel TLS in this network namespace.
tls_stat() { awk -v name="$1" '$1 == name { print $2 }' /proc/net/tls_stat; }
# mapping FILTER: it holds of what `blkrepl mapped` says.
mapping() { blkrepl mapped --json | jq -e ".[0] | $1" >/dev/null; }

# keep OPTION...: as `map`, with these options alone.
keep() {
    : >/root/map.log
    blkrepl map $volume "$@" >>/root/map.log 2>&1 &
    keeper=$!
    within 30 is_mapped
    device=$(sed -n 's/.* is mapped as //p' /root/map.log)
}

# Requests of many records, both ways.
carries_large_requests() {
    head -c 4M /dev/urandom >/tmp/large
    dd status=none if=/tmp/large of="$device" bs=1M seek=8 oflag=direct conv=fsync
    dd status=none if="$device" bs=1M skip=8 count=4 iflag=direct | cmp - /tmp/large || die "large requests differ"
}

start_counting() {
    rm -f /tmp/end
    nice -n 19 counters "$device" 6 /tmp/end >/tmp/said 2>&1 &
    counting=$!
    counts
}
counts() {
    within 40 goes_on $(($(writes) + 12))
    kill -0 $counting || die "$(</tmp/said)"
}
end_counting() {
    touch /tmp/end
    within 30 no_process $counting
    wait $counting || die "$(</tmp/said)"
    cat /tmp/said
}

