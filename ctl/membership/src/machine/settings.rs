//! What `doctor` and `config check` need to know of a node's config.

use std::time::Duration;

use blkrepl_api::facts::Config;
use blkrepl_cluster::NodeKind;
use blkrepl_host::config::{self, NodeConfig};
use blkrepl_supervisor::watchdog::watchdog_at;

/// Facts about the config that a node runs with, and about the current content of its config file.
pub(super) fn of_node(config: &NodeConfig) -> Config {
    let now = config::load(&config.file);
    let changed = now.as_ref().is_ok_and(|now| now != config);
    let watchdog = config.services.as_ref().and_then(|services| services.watchdog.as_deref());
    let watchdog_refused = watchdog.and_then(|path| watchdog_at(path).err()).map(|why| format!("{why:#}"));
    Config { refused: now.err().map(|error| error.to_string()), changed, watchdog_refused, ..of_file(config) }
}

/// Facts that follow from a config alone, whichever machine it is for.
pub fn of_file(config: &NodeConfig) -> Config {
    let ms = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
    let timing = &config.timing;
    let nbd = &config.nbd;
    let mut settings = vec![
        ("timing.renew_ms", ms(timing.renew).to_string()),
        ("timing.heartbeat_ms", ms(timing.heartbeat).to_string()),
        ("timing.election_min_ms", ms(timing.election.0).to_string()),
        ("timing.election_max_ms", ms(timing.election.1).to_string()),
        ("admin.group", format!("{:?}", config.admin_access.group)),
        ("admin.others_may_look", config.admin_access.others_may_look.to_string()),
    ];
    if config.kind == NodeKind::Data {
        let given = |is_given: bool| if is_given { "set" } else { "not set" }.to_owned();
        settings.extend([
            ("listen.nbd_tcp", given(config.nbd_tcp.is_some())),
            ("tls.nbd", format!("{:?}", config.tls.nbd).to_lowercase()),
            ("nbd.connections_max", nbd.connections.all.to_string()),
            ("nbd.connections_per_client_max", nbd.connections.per_client.to_string()),
            ("nbd.idle_timeout_s", nbd.idle_timeout.unwrap_or_default().as_secs().to_string()),
            ("[services]", given(config.services.is_some())),
        ]);
    }
    Config {
        file: config.file.clone(),
        doubts: config.doubts(),
        settings: settings.into_iter().map(|(key, value)| (key.into(), value)).collect(),
        renew_ms: ms(timing.renew),
        election_min_ms: ms(timing.election.0),
        kernel_tls: config.tls.kernel,
        services: config.services.is_some(),
        watchdog: config.services.as_ref().and_then(|services| services.watchdog.clone()),
        ..Config::default()
    }
}
