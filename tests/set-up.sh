# What the tests use of this machine: Debian's packages, installed where that is wanted and possible, the kernel and the
# system of guest machines, Rust's tools. Sourced by tests/run; defines functions only.
#
# Wants in the environment: install (yes or no), target and logs (directories), and the function give_up.

nextest_version=$(sed -n 's/^nextest-version = "\(.*\)"/\1/p' .config/nextest.toml)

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
strace strace
libvirtd libvirt-daemon
virsh libvirt-clients
curl curl
jq jq
json_pp perl
jsonschema python3-jsonschema
chromium chromium
xmllint libxml2-utils
corosync corosync
pacemakerd pacemaker
crm_resource pacemaker-cli-utils
ocf-tester resource-agents
crm crmsh
pcs pcs
wirefilter vde-wirefilter
rclone rclone
openssl openssl
pgrep procps
LIST
}

has() {
    local dir
    command -v "$1" >/dev/null 2>&1 && return 0
    # PostgreSQL installs its server's programs outside of PATH.
    for dir in /usr/sbin /sbin /usr/local/sbin /usr/lib/postgresql/*/bin; do [ -x "$dir/$1" ] && return 0; done
    return 1
}

# Packages of programs that are missing.
missing_packages() {
    packages | while read -r program package; do has "$program" || echo "$package"; done | sort -u
}

may_install() { [ "$install" = yes ] && [ "$(id -u)" -eq 0 ] && has apt-get; }

# Fetches apt's lists, once. Images for containers turn apt's cache off, and each call would read all lists again.
prepare_apt() {
    [ ! -e "$logs/apt.conf" ] || return 0
    printf 'Dir::Cache::%s "%s";\n' pkgcache "$logs/apt-packages" srcpkgcache "$logs/apt-sources" >"$logs/apt.conf"
    apt update -q || echo "apt-get update failed, see $logs/set-up.log"
}

# apt COMMAND...: apt-get with that cache. What it says goes to the log.
apt() { DEBIAN_FRONTEND=noninteractive LC_ALL=C apt-get -c "$logs/apt.conf" "$@" >>"$logs/set-up.log" 2>&1; }

# install_packages PACKAGE...: those of them that there are, and that leave in place what is installed.
install_packages() {
    local package known=() how=(install -y -q --no-remove --no-install-recommends)
    [ $# -gt 0 ] && may_install || return 0
    echo "installing: $*"
    prepare_apt
    apt "${how[@]}" "$@" && return
    # A package may have another name in another release; the others are wanted all the same.
    for package in "$@"; do
        if apt "${how[@]}" --simulate "$package"; then known+=("$package"); else echo "cannot install $package"; fi
    done
    [ ${#known[@]} -eq 0 ] || apt "${how[@]}" "${known[@]}" || echo "apt-get install failed, see $logs/set-up.log"
}

# Prometheus is only unpacked below the target directory: its package would start a daemon on every address.
unpack_prometheus() {
    local package dir=$target/prometheus
    # In some releases promtool is a package of its own.
    for package in prometheus promtool; do
        ! has $package && may_install || continue
        prepare_apt
        mkdir -p "$dir" && (cd "$dir" && apt download -q $package && dpkg-deb -x ./*.deb . && rm -f ./*.deb)
    done
}

# The S3 server for the test of docs/how-to/backup-s3.md. Debian 12 has no small one.
install_moto() {
    ! has moto_server && may_install || return 0
    python3 -m ensurepip --version >/dev/null 2>&1 || install_packages python3-venv
    { python3 -m venv "$target/moto" && "$target/moto/bin/pip" install -q 'moto[s3]==5.2.7' flask flask-cors; } \
        >>"$logs/set-up.log" 2>&1 || echo "moto could not be installed, see $logs/set-up.log"
}

# Kubernetes, Helm and Nomad from conda-forge. Debian's containerd is only unpacked: its package would start a daemon.
install_kubernetes() {
    local dir=$target/kubernetes
    may_install && has micromamba || return 0
    [ -x "$dir/bin/kubelet" ] || micromamba create -y -q -p "$dir" --override-channels -c conda-forge \
        kubernetes=1.34 etcd=3 kubernetes-helm=4 nomad=1 || return
    if [ ! -x "$dir/bin/loopback" ]; then
        prepare_apt
        mkdir -p "$dir/debian"
        (cd "$dir/debian" && apt download -q containerd runc containernetworking-plugins &&
            printf '%s\n' ./*.deb | xargs -I @ dpkg-deb -x @ . &&
            ln -f usr/{bin/c*,sbin/runc,lib/cni/{static,loopback}} ../bin)
    fi
    ctl/dist/image --only-base
}

# What building and running tests needs.
set_up_tools() {
    local component
    PATH=$target/tools/bin:$PATH:$target/qemu/bin:$target/prometheus/usr/bin:$target/moto/bin
    PATH+=:$target/kubernetes/bin
    # shellcheck disable=SC1091
    has cargo || . "$HOME/.cargo/env" 2>/dev/null || give_up "cargo is not in PATH; install Rust from https://rustup.rs"
    has cc || install_packages build-essential
    for component in fmt clippy; do
        cargo $component --version >/dev/null 2>&1 ||
            { [ "$install" = yes ] && rustup component add "${component/fmt/rustfmt}"; } ||
            give_up "cargo $component is missing; install it with your Rust tools"
    done
    # It refuses to list anything if it is older than its config asks for.
    cargo nextest show-config version >/dev/null 2>&1 && return
    [ "$install" = yes ] ||
        give_up "cargo-nextest $nextest_version or later is missing (cargo install --locked cargo-nextest)"
    echo "installing cargo-nextest $nextest_version below $target/tools"
    cargo install --quiet --locked --debug --root "$target/tools" "cargo-nextest@$nextest_version" ||
        give_up "cargo-nextest could not be installed"
}

# What the tests run. Says what is missing in the end, and fails then.
set_up_machine() {
    local missing module code=0
    # A second qemu, for clients of both kinds. It also has the programs that cannot be installed here, because Debian's
    # packages of them would take the machine's newer qemu away.
    may_install && ! tests/qemu --where >/dev/null 2>&1 && prepare_apt &&
        { tests/qemu >>"$logs/set-up.log" 2>&1 || echo "no second qemu is unpacked, see $logs/set-up.log"; }
    mapfile -t missing < <(missing_packages)
    install_packages "${missing[@]}"
    install_kubernetes >>"$logs/set-up.log" 2>&1 || echo "Kubernetes could not be installed, see $logs/set-up.log"
    unpack_prometheus
    [[ "${parts[*]} ${names[*]}" != *@(guests|backup|s3)* ]] || install_moto
    if may_install; then
        tests/vm/build >>"$logs/set-up.log" 2>&1 || echo "the guests' system could not be built, see $logs/set-up.log"
        tests/vm/kernel 6.12 >>"$logs/set-up.log" 2>&1 || echo "Linux 6.12 could not be unpacked, see $logs/set-up.log"
        for module in fuse loop; do modprobe $module >/dev/null 2>&1; done
    fi
    mapfile -t missing < <(missing_packages; has prometheus && has promtool || echo prometheus)
    [ ${#missing[@]} -eq 0 ] ||
        { code=1; echo "not installed: ${missing[*]}; to set them up, run tests/run as root without --no-install"; }
    has kubelet && has loopback || {
        code=1
        echo "not installed: Kubernetes; put conda-forge's program micromamba into PATH, and run tests/run as root"
    }
    tests/vm/build --where >/dev/null || code=1
    return $code
}

# wait_for_machine PID: waits for `set_up_machine`. On a user's machine, what lacks something is skipped.
wait_for_machine() {
    local code=0
    wait "$1" || code=$?
    cat "$logs/set-up.txt"
    [ "$code" -eq 0 ] || [ -z "${BLKREPL_ALLOWED_SKIPS:-}" ] || give_up "the machine lacks what the tests need"
}
