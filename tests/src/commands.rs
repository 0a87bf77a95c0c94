//! What the fault test does with each command of `blkrepl`. `tidy::commands` fails if a command is in none of these
//! lists. The fault test fails if its plays have left out a command of [`TYPED`].

/// The commands that change something, and that the fault test's operator types.
#[rustfmt::skip]
pub const TYPED: &[&str] = &[
    "init", "join", "uninit", "secure", "log", "config reload", "cluster lease", "cluster recover", "apply",
    "node add", "node rejoin", "node revoke", "node remove", "node replace", "node drain", "node undrain",
    "volume create", "volume set", "volume resize", "volume verify", "volume rename", "volume recreate",
    "volume add-replica", "volume remove-replica", "volume delete", "volume promote", "volume demote", "volume move",
    "volume detach", "volume grant", "volume formatted",
    "pool add", "pool set", "pool empty", "pool remove", "node set", "node empty", "rebalance", "job cancel",
    "snapshot create", "snapshot delete", "snapshot rollback", "snapshot send", "snapshot receive", "snapshot schedule",
    "snapshot pin", "backup", "backup check", "backup pin", "backup delete", "backup forget", "restore",
    "backup choose", "backup plan", "backup run", "backup require",
    "mirror create", "mirror join", "mirror set", "mirror pause", "mirror resume", "mirror test", "mirror switch",
    "mirror takeover", "mirror follow", "mirror token", "mirror delete", "mirror verify",
    "service create", "service set", "service delete", "service start", "service stop",
    "service restart", "service reset", "maintenance on", "maintenance off",
    "health accept", "health unaccept", "notify set", "notify off", "client add", "client remove",
];

/// The commands that change something, and why the operator does not type them.
pub const EXCUSED: &[(&str, &str)] = &[
    ("serve", "the machines of the fault test start their nodes with it"),
    ("move", "short for `volume move`"),
    ("promote", "short for `volume promote`"),
    ("demote", "short for `volume demote`"),
    ("detach", "short for `volume detach`"),
    ("map", "needs the kernel's NBD client; `guest::map` has its faults"),
    ("unmap", "needs the kernel's NBD client; `guest::map` has its faults"),
    ("volume activate", "needs a block device; `hypervisors` has its faults"),
    ("volume deactivate", "needs a block device; `hypervisors` has its faults"),
    ("service move", "needs a running service, and so a watchdog; `services::database` has its faults"),
    ("volume release", "needs replicas on disks of their own, and gives them to DRBD; `adopt` tests it"),
    ("bench", "an NBD client like any other, whose writes the oracle would not know"),
    ("demo", "makes a cluster of its own"),
    ("dev", "makes a cluster of its own"),
];

/// The commands that change nothing of a cluster.
#[rustfmt::skip]
pub const LOOKING: &[&str] = &[
    "status", "health", "events", "check", "why", "doctor", "support-bundle", "export", "mapped", "completions", "man",
    "config check", "node list", "node show", "node tokens", "volume list", "volume show", "volume on", "pool list",
    "snapshot list", "snapshot show", "backup list", "mirror list", "mirror show", "service list", "service show",
    "notify show", "notify test", "client list", "client key", "node key", "client heartbeat", "volume watch",
    "job list", "job watch",
];

/// Released commands that keep working, but that help, messages and manual do not use.
pub const HIDDEN: &[&str] = &["service update", "service pause", "service resume", "mirror promote"];

/// Released flags that keep working as hidden spellings of `--on`, each after its command.
pub const HIDDEN_FLAGS: &[(&str, &str)] = &[
    ("pool add", "--node"),
    ("pool remove", "--node"),
    ("service reset", "--node"),
    ("service create", "--nodes"),
    ("service set", "--nodes"),
    ("service update", "--nodes"),
];

/// The command that a line begins with, such as `volume create`.
#[must_use]
pub fn of(line: &str) -> Option<&'static str> {
    let begins = |command: &&str| {
        line.strip_prefix(command).is_some_and(|rest| rest.is_empty() || rest.starts_with(' '))
    };
    all().filter(begins).max_by_key(|command| command.len())
}

/// The commands in a row of the help's list: one with its description, or several with commas between them.
pub fn in_row_of_help(row: &str) -> impl Iterator<Item = &str> {
    let names = row.strip_prefix("  ").and_then(|row| row.split("  ").next()).unwrap_or_default();
    names.split(", ").filter(|name| !["", "help"].contains(name))
}

/// The arguments that a shell makes of a line.
#[must_use]
pub fn words(line: &str) -> Vec<&str> {
    let command = line.split(" > ").next().unwrap_or_default();
    let pieces = command.split('\'').zip([false, true].into_iter().cycle());
    pieces
        .flat_map(
            |(piece, is_quoted)| if is_quoted { vec![piece] } else { piece.split_whitespace().collect() },
        )
        .collect()
}

/// The commands of all three lists.
pub fn all() -> impl Iterator<Item = &'static str> {
    TYPED.iter().chain(LOOKING).copied().chain(EXCUSED.iter().map(|(command, _)| *command))
}
