# Removes what tests have left that were interrupted or killed. Sourced by tests/run.
#
# The tests enter their directories and loop devices into the file $BLKREPL_SWEEP_LIST (tests/src/sweep.rs). Nothing
# else is touched.

# The mount points at and below a directory, the newest first.
mounts_in() { awk -v below="$1/" 'index($2 "/", below) == 1 { print $2 }' /proc/self/mounts | tac; }

sweep_directory() {
    [[ $1 == /*/blkrepl-* && -d $1 ]] || return 0
    echo "removing $1, which a test has left"
    [ ! -e "$1/cgroups" ] || xargs -I @ find @ -type d -delete <"$1/cgroups" 2>/dev/null
    losetup --list --noheadings --raw --output NAME,BACK-FILE 2>/dev/null |
        awk -v below="$1/" 'index($2, below) == 1 { print $1 }' | xargs -r -n 1 losetup --detach
    mounts_in "$1" | xargs -r -n 1 umount --lazy --no-canonicalize
    [ -n "$(mounts_in "$1")" ] || rm -rf --one-file-system "$1"
}

sweep() {
    local kind what boot
    boot=$(</proc/sys/kernel/random/boot_id)
    [ -e "$BLKREPL_SWEEP_LIST" ] || echo "boot $boot" >"$BLKREPL_SWEEP_LIST"
    while read -r kind what; do
        case $kind in
            # The numbers of loop devices begin again with each boot.
            boot) [ "$what" = "$boot" ] || boot=other ;;
            directory) sweep_directory "$what" ;;
            loop)
                [[ $boot != other && $(cat "/sys/block/${what% *}/diskseq" 2>/dev/null) == "${what#* }" ]] &&
                    losetup --detach "/dev/${what% *}"
                ;;
        esac
    done <"$BLKREPL_SWEEP_LIST"
    echo "boot $(</proc/sys/kernel/random/boot_id)" >"$BLKREPL_SWEEP_LIST"
}
