# The table of docs/how-to/libvirt.md, row by row.
activate() { $1 blkrepl volume activate "${@:2}"; }
deactivate() { $1 blkrepl volume deactivate "${@:2}"; }
for name in a b; do n1 blkrepl volume create $name --size 8MiB; done

# No host has it. Many at once get the same device.
gives /dev/blkrepl/a n2 sh -c 'seq 10 | xargs -P 10 -I . blkrepl volume activate a 2>&1 | uniq'
writers a n2
primary a n2
write n2 a one

# The holder is idle.
activate n1 a b
fails 'No such' n2 ls /dev/blkrepl/a
holds n1 a one

# The holder uses one of two.
hold n1 b
fails 'b is in use on n1' activate n2 a b
gives '' n2 ls /dev/blkrepl
n1 blkrepl volume grant a --off
n1 blkrepl volume set a --follow-writer off
fails 'b is in use on n1' activate n2 a b
soon gives 'null null' shown a '"\(.grants) \(.follow_writer)"'
fails 'b is in use on n1' activate n2 b --from n3
fails 'b is in use on n1' activate n2 b --read-only
fails 'b is in use on n1' deactivate n2 b --everywhere
fails sleep deactivate n1 b
fails nosuch activate n2 nosuch
fails ../a activate n2 ../a

# A watcher loses its files and its keeper at once.
watcher=$(n1 pgrep --full 'guest keep b$')
n1 pkill -STOP --full 'guest keep b$'
n1 rm -r /run/blkrepl/active/b
n1 pkill -KILL --parent "$watcher"
n1 pkill -CONT --full 'guest keep b$'
soon n1 test -e /run/blkrepl/active/b/record.json
soon n1 pgrep --parent "$watcher" --runstates S cat

# Without a grant, only its attachment protects the holder. A device that was cut off for seconds has to attach again.
n1 blkrepl volume grant b --off
soon gives n1 shown b .attached
fails 'volume grant b --to n1' activate n2 b --from n1
n1 blkrepl volume grant b --to n1

# A migration, which fails.
activate n2 b --from n1
writers b n1 n2
soon eval '{ n1 blkrepl health || true; } | grep "both n1 and n2 may write"'
write n2 b two
holds n1 b two
deactivate n2 b
writers b n1

# Only the holder's node is dead.
in_sync b
for name in read unread; do n2 blkrepl snapshot create b@$name; done
activate n1 b@read
primary b n1
# Its devices reach the new primary later than the deletion does.
n1 ip rule add dport 10809 prohibit
end n1 node
primary b n2
(sleep 1 && n1 ip rule delete dport 10809 prohibit) &
fails 'n1 reads a snapshot' n2 blkrepl snapshot delete b@read --yes
n2 blkrepl snapshot delete b@unread --yes
fails 'still connected' activate n2 b
write n1 b three
holds n1 b@read two
serve n1
deactivate n1 b@read
in_sync b
in_sync a
soon n1 blkrepl volume move b --to n1

# The holder is silent, and returns.
cable n1 down
behind n1 late dd if=/dev/urandom of=/dev/blkrepl/b count=1 oflag=direct
activate n2 b
cable n1 up
soon fails '' n1 pgrep --exact 'sleep|dd'
holds n2 b three
in_sync b

# Templates and snapshots.
n2 blkrepl snapshot create a,b@x
for host in n1 n2; do
    activate $host a b@x --read-only
    hold $host a
    holds $host b@x three
    fails '' write $host a never
done
fails 'in use' activate n1 a
fails 'n1 has a read-only grant' n2 blkrepl snapshot rollback a@x --yes
fails 'on n1, a is in use' n2 blkrepl volume delete a --yes
hold n1 b@x
fails 'on n1, b@x is in use' n2 blkrepl snapshot delete b@x --yes
end n1 b@x
n2 blkrepl snapshot delete b@x --yes
gives a n1 ls /dev/blkrepl
for host in n1 n2; do
    end $host a
    soon fails '' $host pgrep sleep
    deactivate $host a b b@x
done
nothing_is_left
