# A holder that is slow to give a volume up has no guest on it, so other hosts wait.

# stall HOST FILE SECONDS: takes a lock of that host's activations, as a slow command does.
stall() {
    behind "$1" stall flock "/run/blkrepl/active/$2" sleep "$3"
    soon "$1" pgrep --exact --full "sleep $3"
}
n1 blkrepl volume create a --size 8MiB
n1 blkrepl volume activate a
write n1 a one

# The holder's first try takes too long, and its second try meets the lock of the first.
stall n1 a/ending 25
n2 blkrepl volume activate a
holds n2 a one

stall n2 .a.lock 14
fails 'n2 has not given volume a up yet' n1 blkrepl volume activate a --timeout 1s
n2 blkrepl volume deactivate a --everywhere

# Of two readers that both want to write, n2 yields.
for host in n1 n2; do $host blkrepl volume activate a --read-only; done
stall n1 .a.lock 20
fails 'on n1, a is busy' n2 blkrepl volume delete a --yes
fails 'try again' n2 blkrepl volume activate a
n2 blkrepl volume activate a --read-only
n1 flock /run/blkrepl/active/.a.lock true
stall n2 .a.lock 8
n1 blkrepl volume activate a
holds n1 a one
n1 blkrepl volume deactivate a
nothing_is_left
