# What both scripts use. The machines' image leaves documents out of all packages; here they are wanted.
rm /etc/dpkg/dpkg.cfg.d/99mmdebstrap

# says TEXT COMMAND...: the command succeeds, and prints the text.
says() {
    local said
    said=$("${@:2}" 2>&1) || die "${*:2}: $said"
    [[ $said == *"$1"* ]] || die "${*:2} says '$said', not '$1'"
}

is_served() { blkrepl status --json | jq -e '.volumes[0] | .serving and (.degraded | not)'; }
has_leader() { blkrepl status --json | jq -e .leader; }

# Maps the volume db, and mounts it with a file on it.
use_volume() {
    systemctl enable --now blkrepl-map@db
    within 120 test -e /dev/blkrepl/db
    mkfs.ext4 -q /dev/blkrepl/db
    mount /dev/blkrepl/db /mnt
    head -c 1M /dev/urandom | tee /mnt/file | md5sum >/tmp/sum
    sync /mnt/file
}

# The file is on the device itself, whatever the kernel remembers.
has_the_file() { [ "$(dd if=/mnt/file iflag=direct bs=1M status=none | md5sum)" = "$(</tmp/sum)" ]; }
