# What the tests use of this machine: Debian's packages, installed where that is wanted and possible, the kernel and the
# system of guest machines, Rust's tools. Sourced by tests/run; defines functions only.
#
# Wants in the environment: install (yes or no), target and logs (directories), process_tests (names), and what steps.sh
# defines.

# Debian package that brings each program.
packages() {
    cat <<'LIST'
cc build-essential
git git
nbdinfo libnbd-bin
nbdcopy libnbd-bin
nbdfuse libnbd-bin
nbdsh python3-libnbd
fusermount3 fuse3
fio fio
qemu-img qemu-utils
qemu-storage-daemon qemu-system-common
nbdkit nbdkit
qemu-nbd qemu-utils
sqlite3 sqlite3
mkfs.ext4 e2fsprogs
mkfs.xfs xfsprogs
fstrim util-linux
losetup mount
setpriv util-linux
taskset util-linux
initdb postgresql
nbd-client nbd-client
ip iproute2
unshare util-linux
qemu-system-x86_64 qemu-system-x86
busybox busybox-static
strip binutils
mmdebstrap mmdebstrap
dpkg-shlibdeps dpkg-dev
lintian lintian
man man-db
zsh zsh
fish fish
tmux tmux
xz xz-utils
faketime faketime
libvirtd libvirt-daemon
virsh libvirt-clients
curl curl
jq jq
chromium chromium
xmllint libxml2-utils
corosync corosync
pacemakerd pacemaker
crm_resource pacemaker-cli-utils
ocf-tester resource-agents
crm crmsh
pcs pcs
LIST
}

has() {
    local dir
    command -v "$1" >/dev/null 2>&1 && return 0
    # PostgreSQL keeps its server's programs out of everybody's PATH.
    for dir in /usr/sbin /sbin /usr/local/sbin /usr/lib/postgresql/*/bin; do [ -x "$dir/$1" ] && return 0; done
    return 1
}

# Packages of programs that are missing.
missing_packages() {
    packages | while read -r program package; do has "$program" || echo "$package"; done | sort -u
}

# The kernel that guest machines boot: only unpacked below the target directory, never installed.
fetch_guest_kernel() {
    local package dir=$target/guest-kernel
    wanted vm_power || return 0
    compgen -G "$dir/boot/vmlinuz-*" >/dev/null && return 0
    [ "$install" = yes ] && [ "$(id -u)" -eq 0 ] && has apt-get && [ "$(uname -m)" = x86_64 ] || return 0
    apt-cache show linux-image-cloud-amd64 >/dev/null 2>&1 || apt-get update -q >>"$1" 2>&1
    package=$(apt-cache depends linux-image-cloud-amd64 2>/dev/null |
        sed -n 's/^ *Depends: \(linux-image-.*-cloud-amd64\)$/\1/p' | head -n 1)
    [ -n "$package" ] || return 0
    echo "fetching the guests' kernel: $package"
    mkdir -p "$dir" &&
        (cd "$dir" && apt-get download -q "$package" && dpkg-deb -x ./*.deb . && rm -f ./*.deb) >>"$1" 2>&1 ||
        echo "the guests' kernel could not be fetched, see $1"
}

# What guest machines of a whole system boot: built below the target directory from packages that are not installed.
build_guest_system() {
    # vm_power has a system of its own.
    wanted $(tr ' ' '\n' <<<"$process_tests" | grep '^vm_' | grep -vx vm_power) || return 0
    CARGO_TARGET_DIR=$target tests/vm/build --where >/dev/null 2>&1 && return 0
    [ "$install" = yes ] && [ "$(id -u)" -eq 0 ] || return 0
    echo "building the guests' system"
    CARGO_TARGET_DIR=$target tests/vm/build >>"$1" 2>&1 || echo "the guests' system could not be built, see $1"
}

# A second qemu, for clients of both kinds. It also has the programs that cannot be installed here, because Debian's
# packages of them would take the machine's newer qemu away.
unpack_qemu() {
    if [ "$install" = yes ] && [ "$(id -u)" -eq 0 ]; then
        CARGO_TARGET_DIR=$target tests/qemu >>"$1" 2>&1 || echo "no second qemu is unpacked, see $1"
    fi
    PATH=$PATH:$target/qemu/bin
}

# Prometheus is only unpacked below the target directory: its package would start a daemon on every address.
unpack_prometheus() {
    local package dir=$target/prometheus
    PATH=$PATH:$dir/usr/bin
    wanted monitoring && ! { has prometheus && has promtool; } || return 0
    [ "$install" = yes ] && [ "$(id -u)" -eq 0 ] && has apt-get || return 0
    apt-cache show prometheus >/dev/null 2>&1 || apt-get update -q >>"$1" 2>&1
    mkdir -p "$dir"
    # In some releases promtool is a package of its own.
    for package in prometheus promtool; do
        has "$package" ||
            (cd "$dir" && apt-get download -q "$package" && dpkg-deb -x ./*.deb . && rm -f ./*.deb) >>"$1" 2>&1 ||
            echo "$package could not be fetched, see $1"
    done
}

# install_packages LOG PACKAGE...: those of them that there are, and that leave in place what is installed.
install_packages() {
    local package known=() log=$1
    shift
    echo "installing: $*"
    # A package may have another name in another release; the others are wanted all the same.
    for package in "$@"; do
        apt-cache show "$package" >/dev/null 2>&1 || continue
        if LC_ALL=C apt-get install -s --no-install-recommends "$package" 2>/dev/null | grep '^Remv ' >>"$log"; then
            echo "not installed: $package, which would take another package away"
        else
            known+=("$package")
        fi
    done
    [ ${#known[@]} -gt 0 ] || return 0
    apt-get install -y -q --no-remove --no-install-recommends "${known[@]}" >>"$log" 2>&1 ||
        echo "apt-get install failed, see $log"
}

set_up() {
    local missing log=$logs/set-up.log
    say "set-up"
    unpack_qemu "$log"
    mapfile -t missing < <(missing_packages)
    if [ ${#missing[@]} -gt 0 ] && [ "$install" = yes ] && [ "$(id -u)" -eq 0 ] && has apt-get; then
        export DEBIAN_FRONTEND=noninteractive
        apt-get update -q >>"$log" 2>&1 || echo "apt-get update failed, see $log"
        install_packages "$log" "${missing[@]}"
        mapfile -t missing < <(missing_packages)
    fi
    if [ ${#missing[@]} -gt 0 ]; then
        echo "not installed (as root: apt-get install ${missing[*]}); what needs them is skipped"
    fi
    unpack_prometheus "$log"
    fetch_guest_kernel "$log"
    build_guest_system "$log"
    if ! command -v cargo >/dev/null 2>&1; then
        if [ -r "$HOME/.cargo/env" ]; then
            # shellcheck disable=SC1091
            . "$HOME/.cargo/env"
        else
            echo "tests/run: cargo is not in PATH; install Rust from https://rustup.rs" >&2
            exit 1
        fi
    fi
    for component in fmt clippy; do
        cargo "$component" --version >/dev/null 2>&1 && continue
        if command -v rustup >/dev/null 2>&1; then
            rustup component add "${component/fmt/rustfmt}"
        else
            echo "tests/run: cargo $component is missing; install it with your Rust tools" >&2
        fi
    done
    if [ "$(id -u)" -eq 0 ] && has modprobe; then
        for module in fuse loop; do modprobe "$module" >/dev/null 2>&1 || true; done
    fi
}
