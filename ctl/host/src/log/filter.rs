//! Decides by its module whether a line is logged.
//!
//! A module has up to two names: the target of its lines, and an alias. The aliases are the names that earlier releases
//! documented, and that operators have in `BLKREPL_LOG` and in scripts.

use std::borrow::Cow;
use std::cmp::Reverse;

use tracing::level_filters::LevelFilter;
use tracing::subscriber::Interest;
use tracing::{Metadata, Subscriber};
use tracing_subscriber::Layer;
use tracing_subscriber::layer::Context;

/// The log filter name for all modules of the node daemon. A longer name, such as `blkrepl_ctl::node::x`, also selects
/// all of them, because these modules have no aliases of their own.
const NODE_ALIAS: &str = "blkrepl_ctl::node";

/// Modules and their aliases. The first row that matches a target counts.
const ALIASES: &[(&str, &str)] = &[
    ("blkrepl_core", "blkrepl_engine"),
    ("blkrepl_cluster", "blkrepl_engine::control"),
    ("blkrepl_raft", "blkrepl_engine::control"),
    ("blkrepl_tls", "blkrepl_engine::tls"),
    ("blkrepl_storage::durable", "blkrepl_engine::durable"),
    ("blkrepl_storage", "blkrepl_engine::reactor::open"),
    ("blkrepl_reactor", "blkrepl_engine::reactor"),
    ("blkrepl_api", "blkrepl_ctl::admin"),
    ("blkrepl_host::config", "blkrepl_ctl::config"),
    ("blkrepl_host::users", "blkrepl_ctl::map::users"),
    ("blkrepl_host", "blkrepl_ctl::process"),
    ("blkrepl_disks", NODE_ALIAS),
    ("blkrepl_device::nbd", "blkrepl_ctl::map"),
    ("blkrepl_device", "blkrepl_ctl::map"),
    ("blkrepl_supervisor", "blkrepl_ctl::supervise"),
    ("blkrepl_node::admin", "blkrepl_ctl::admin"),
    ("blkrepl_node::events", "blkrepl_ctl::admin::events"),
    ("blkrepl_node", NODE_ALIAS),
    ("blkrepl_ctl::commands::dev", "blkrepl_ctl::dev"),
    ("blkrepl_ctl::commands::demo", "blkrepl_ctl::dev::demo"),
];

/// The target of a module's lines. It is the module's path, but all crates of the daemon log as `blkrepl_node`.
pub(super) fn target_of(path: &str) -> Cow<'_, str> {
    let below =
        ["blkrepl_membership", "blkrepl_replicas"].into_iter().find_map(|name| path.strip_prefix(name));
    below.map_or(path.into(), |below| format!("blkrepl_node{below}").into())
}

fn alias(target: &str) -> Option<String> {
    ALIASES.iter().find_map(|(module, alias)| {
        let below = target.strip_prefix(module).filter(|rest| rest.is_empty() || rest.starts_with("::"))?;
        Some(format!("{alias}{below}"))
    })
}

/// A level for each named module, and one for all others.
pub(super) struct Filter {
    default: LevelFilter,
    modules: Vec<(String, LevelFilter)>,
}

impl Filter {
    pub(super) fn new(default: LevelFilter) -> Self {
        Self { default, modules: Vec::new() }
    }

    /// Sets the level of all modules whose path or alias begins with `name`.
    pub(super) fn set(&mut self, name: &str, level: LevelFilter) {
        self.modules.push((name.to_owned(), level));
    }

    /// The level of a target. The most specific name wins; among equals a path wins over an alias, and then the later
    /// name.
    fn level(&self, target: &str) -> LevelFilter {
        let alias = alias(target);
        let rank = |(position, (name, level)): (usize, &(String, LevelFilter))| {
            // All names at or below `NODE_ALIAS` select the same modules. Among these names the most verbose level
            // wins, so that no wanted line is lost.
            let is_node =
                name.strip_prefix(NODE_ALIAS).is_some_and(|rest| rest.is_empty() || rest.starts_with("::"));
            let name = if is_node { NODE_ALIAS } else { name };
            let by_alias = alias.as_deref().and_then(|alias| alias.strip_prefix(name));
            let unmatched = by_alias.or_else(|| target.strip_prefix(name))?.len();
            Some((Reverse(unmatched), by_alias.is_none(), is_node.then_some(*level), position, *level))
        };
        self.modules.iter().enumerate().filter_map(rank).max().map_or(self.default, |(.., level)| level)
    }

    fn admits(&self, metadata: &Metadata<'_>) -> bool {
        *metadata.level() <= self.level(&target_of(metadata.target()))
    }
}

impl<S: Subscriber> Layer<S> for Filter {
    fn enabled(&self, metadata: &Metadata<'_>, _: Context<'_, S>) -> bool {
        self.admits(metadata)
    }

    // `tracing` caches this answer until the levels change, so names are not compared for each line.
    fn register_callsite(&self, metadata: &'static Metadata<'static>) -> Interest {
        if self.admits(metadata) { Interest::always() } else { Interest::never() }
    }

    fn max_level_hint(&self) -> Option<LevelFilter> {
        self.modules.iter().map(|(_, level)| *level).chain([self.default]).max()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::log::levels::Levels;

    #[test]
    fn all_crates_of_the_daemon_log_under_its_name() {
        assert_eq!(target_of("blkrepl_membership::events"), "blkrepl_node::events");
        assert_eq!(target_of("blkrepl_replicas::volumes::follow"), "blkrepl_node::volumes::follow");
        assert_eq!(target_of("blkrepl_raft::node"), "blkrepl_raft::node");
    }

    const TARGETS: [&str; 15] = [
        "blkrepl_raft::store",
        "blkrepl_reactor::ring",
        "blkrepl_storage::open",
        "blkrepl_nbd::server",
        "blkrepl_host::config::address",
        "blkrepl_host::memory",
        "blkrepl_host::users",
        "blkrepl_disks::files",
        "blkrepl_device::keeper",
        "blkrepl_device::nbd::kernel",
        "blkrepl_supervisor::fence",
        "blkrepl_node::admin::server",
        "blkrepl_node::events",
        "blkrepl_node::daemon",
        "blkrepl_ctl::commands::dev",
    ];

    /// Lists, by the last segment of their paths, the `TARGETS` for which the directives in `text` enable debug lines.
    fn selected(text: &str) -> String {
        let filter = Levels::parse("info", text).unwrap().filter();
        let targets = TARGETS.iter().filter(|target| filter.level(target) >= LevelFilter::DEBUG);
        targets.filter_map(|target| target.rsplit("::").next()).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn the_names_of_earlier_releases_select_the_same_code() {
        for (name, modules) in [
            ("blkrepl_engine", "store ring open"),
            ("blkrepl_engine::control", "store"),
            ("blkrepl_engine::control::store", "store"),
            ("blkrepl_engine::reactor", "ring open"),
            ("blkrepl_engine::reactor::open", "open"),
            ("blkrepl_engine::replica", ""),
            ("blkrepl_ctl", "address memory users files keeper kernel fence server events daemon dev"),
            ("blkrepl_ctl::admin", "server events"),
            ("blkrepl_ctl::admin::events", "events"),
            ("blkrepl_ctl::config", "address"),
            ("blkrepl_ctl::dev", "dev"),
            ("blkrepl_ctl::map", "users keeper kernel"),
            ("blkrepl_ctl::map::kernel", "kernel"),
            ("blkrepl_ctl::node", "files daemon"),
            ("blkrepl_ctl::node::operate::create", "files daemon"),
            ("blkrepl_ctl::process", "memory"),
            ("blkrepl_ctl::supervise", "fence"),
        ] {
            assert_eq!(selected(&format!("{name}=debug")), modules, "{name}");
        }
        assert_eq!(selected("blkrepl=debug"), selected("debug"));
    }

    #[test]
    fn the_name_of_a_crate_selects_that_crate() {
        for (name, modules) in [
            ("blkrepl_raft", "store"),
            ("blkrepl_reactor", "ring"),
            ("blkrepl_storage", "open"),
            ("blkrepl_nbd", "server"),
            ("blkrepl_host", "address memory users"),
            ("blkrepl_disks", "files"),
            ("blkrepl_device", "keeper kernel"),
            ("blkrepl_device::nbd", "kernel"),
            ("blkrepl_supervisor", "fence"),
            ("blkrepl_node", "server events daemon"),
        ] {
            assert_eq!(selected(&format!("{name}=debug")), modules, "{name}");
        }
        assert!(ALIASES.iter().all(|(module, _)| Levels::parse("info", module).is_ok()));
    }

    #[test]
    fn the_most_specific_name_wins_in_any_order() {
        for (one, other, modules) in [
            ("blkrepl_engine=debug", "blkrepl_engine::reactor=off", "store"),
            ("blkrepl_engine=debug", "blkrepl_raft=off", "ring open"),
            ("blkrepl=off", "blkrepl_engine=debug", "store ring open"),
            ("blkrepl_ctl=off", "blkrepl_host=debug", "address memory users"),
            ("blkrepl_device=debug", "blkrepl_ctl::map::keeper=off", "kernel"),
            ("blkrepl_ctl::node=debug", "blkrepl_ctl::node::peers=off", "files daemon"),
        ] {
            assert_eq!(selected(&format!("{one},{other}")), modules, "{one},{other}");
            assert_eq!(selected(&format!("{other},{one}")), modules, "{other},{one}");
        }
        assert_eq!(selected("blkrepl_raft=off,blkrepl_raft=debug"), "store");
    }
}
