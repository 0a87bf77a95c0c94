# What the scripts of these tests share. It starts the cluster. `n1 COMMAND...` runs a command on that host.
set -Eeuo pipefail
QEMU=$(realpath "$(command -v qemu-system-x86_64)")
export PATH=/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin LC_ALL=C HOME=$DIR HERE=$PWD
CONFIG=/var/lib/node.toml
declare -A first

die() {
    echo "FAILED in lines ${BASH_LINENO[*]} of ${BASH_SOURCE[*]:1}, after $SECONDS s: $*" >&2
    exit 1
}
trap 'die "$BASH_COMMAND"' ERR
trap 'for host in "${!first[@]}"; do tail -n 6 "$DIR/$host/log"; power_off "$host"; done' EXIT

# soon COMMAND...: the command succeeds within a minute.
soon() {
    local end=$((SECONDS + 60)) said
    until said=$("$@" 2>&1); do
        [ $SECONDS -lt $end ] || die "not in time: $*: $said"
        sleep 0.1
    done
}
# fails TEXT COMMAND...
fails() {
    local said
    ! said=$("${@:2}" 2>&1) || die "not refused: ${*:2}: $said"
    [[ $said == *"$1"* ]] || die "${*:2} says '$said', not '$1'"
}
# gives TEXT COMMAND...
gives() {
    local said
    said=$("${@:2}") && [ "$said" = "$1" ] || die "${*:2} gives '$said', not '$1'"
}

on() { nsenter --target "${first[$1]}" --mount --pid --net --uts "${@:2}"; }
n1() { on n1 "$@"; }
n2() { on n2 "$@"; }
n3() { on n3 "$@"; }
# behind HOST NAME COMMAND...: starts a daemon, which `end HOST NAME` kills.
behind() { $1 setsid --fork sh -c 'echo $$ >/run/$0.pid; exec "$@"' "${@:2}" &>>"$DIR/$1/log"; }
end() { $1 pkill -KILL --pidfile "/run/$2.pid"; }
serve() {
    behind "$1" node blkrepl serve --config $CONFIG
    soon "$1" blkrepl guest node
}

cable() { ip link set "v${1#n}" "$2"; }
power_on() {
    cable "$1" up
    nsenter --net="$DIR/$1/net" unshare --pid --uts --mount-proc --kill-child \
        bash "$HERE/host.sh" "$1" &>>"$DIR/$1/log" &
    disown
    soon rm "$DIR/$1/up"
    first[$1]=$(pgrep --parent $!)
}
power_off() {
    cable "$1" down
    kill -KILL "${first[$1]}"
    nsenter --net="$DIR/$1/net" bash -c 'exec <>/dev/tcp/127.0.0.1/$(<$0); echo off >&0; cat' "$DIR/$1/run/stand-in"
    soon test ! -e "/proc/${first[$1]}"
    unset "first[$1]"
}

shown() { n3 blkrepl volume show "$1" --json | jq --raw-output "$2"; }
writers() { soon gives "${*:2}" shown "$1" '.grants.writers // [] | sort | join(" ")'; }
primary() { soon gives "$2" shown "$1" .primary; }
in_sync() { soon gives 'in_sync in_sync' shown "$1" '[.replicas[].state] | join(" ")'; }
# hold HOST VOLUME: opens the device as a guest does, until `end HOST VOLUME`.
hold() { behind "$1" "$2" sh -c "exec sleep 600 </dev/blkrepl/$2" && soon "$1" pgrep --pidfile "/run/$2.pid" sleep; }
write() { $1 dd of="/dev/blkrepl/$2" bs=512 conv=sync,nocreat,fsync oflag=direct status=none <<<"$3"; }
holds() { gives "$3" "$1" sh -c "dd if=/dev/blkrepl/$2 count=1 iflag=direct status=none | tr -d '\0'"; }
nothing_is_left() {
    soon gives '' eval "n3 blkrepl volume list --json | jq '.[].grants | (.writers, .readers)[]?'"
    for host in n1 n2; do
        soon gives '' $host find /dev/blkrepl /run/blkrepl/{active,map} -mindepth 1 ! -name '.*'
        soon fails '' $host pgrep --full 'guest keep'
    done
}

for host in n1 n2 n3; do power_on $host; done
{
    n1 blkrepl init --listen 10.83.0.1 --name n1 --config $CONFIG
    serve n1
    soon n1 blkrepl cluster lease 4s
    for node in n2 'n3 --vote-only'; do
        token=$(n1 blkrepl node add $node --json | jq --raw-output .token)
        ${node::2} blkrepl join "$token" --listen "10.83.0.${node:1:1}" --config $CONFIG
        serve "${node::2}"
    done
    soon gives 3 eval "n3 blkrepl node list --json | jq 'map(select(.votes)) | length'"
} >/dev/null
