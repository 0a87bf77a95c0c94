//! A `node.toml` with every key of a release starts that release, and the program under test.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use blkrepl_tests::claims::free_ports;
use blkrepl_tests::cluster::COMMAND_LIMIT;
use blkrepl_tests::released::{Release, SIZE, with_released_program};
use blkrepl_tests::{Cluster, ClusterOptions, proc, scenario};

/// What the harness leaves out of a `node.toml`, but for the paths of a volume.
const LIMITS: &str = "[nbd]\nconnections_max = 64\nconnections_per_client_max = 32\n\
                      handshake_timeout_s = 10\nidle_timeout_s = 3600\n\n";

/// What the second release added. A node with `[services]` needs root, so that section is only read.
const SECTIONS: &str = "[admin]\ngroup = ''\nothers_may_look = true\n[tls]\nnbd = 'on'\ninsecure = true\n\
                        names = ['db.example']\ncertificate_lifetime = '30d'\nkernel = false\n";
const SERVICES: &str = "[services]\nwatchdog = '/dev/watchdog1'\n";

/// What the third release added: each line, and the header of its section.
const KEYS: [(&str, &str); 5] = [
    ("[node]", "sums_cache = '64MiB'"),
    ("[listen]", "advertise = '127.0.0.1'"),
    ("[listen]", "second = '127.0.0.2'"),
    ("[nbd]", "local_users = ['root']"),
    ("[volume.vol0]", "store = 'other.store'"),
];
const LOG: &str = "[log]\nlevels = 'info'\n";

/// What the fourth release added.
const KEYS_OF_FOURTH: [(&str, &str); 2] =
    [("[node]", "feature_level_max = 12"), ("[timing]", "intent_keep_ms = 1000")];

/// A config with `listen.http`, and that address.
pub(super) fn with_http(config: &str) -> Result<(String, String)> {
    let address = format!("127.0.0.1:{}", free_ports::<1>()?[0]);
    Ok((config.replace("[listen]", &format!("[listen]\nhttp = '{address}'")), address))
}

/// Requires that a config has every key that a program knows: it names them when it refuses another one.
fn has_every_key(config: &Path, program: &Path) -> Result<()> {
    let text = fs::read_to_string(config)?;
    let whole = toml::Value::Table(toml::from_str(&text)?);
    let tables = [
        ("", &whole),
        ("[node]", &whole["node"]),
        ("[listen]", &whole["listen"]),
        ("[timing]", &whole["timing"]),
        ("[nbd]", &whole["nbd"]),
        ("[[cluster]]", &whole["cluster"][0]),
        ("[volume.vol0]", &whole["volume"]["vol0"]),
    ];
    let later = ["[admin]", "[tls]", "[services]", "[log]"]
        .map(|header| Some((header, whole.get(header.trim_matches(['[', ']']))?)));
    for (header, table) in tables.into_iter().chain(later.into_iter().flatten()) {
        fs::write(config, text.replacen(header, &format!("{header}\nnone = 1\n"), 1))?;
        let done = proc::run(Command::new(program).args(["init", "--config"]).arg(config), COMMAND_LIMIT)?;
        let refusal = done.stderr.split_once("unknown field `none`, expected ");
        let (_, known) = refusal.with_context(|| format!("{header}: {}", done.text()))?;
        let known = known.lines().next().unwrap_or_default();
        for key in known.split('`').skip(1).step_by(2) {
            ensure!(table.get(key).is_some(), "the config lacks {key} in {header}");
        }
    }
    Ok(fs::write(config, text)?)
}

fn a_config_with_every_released_key_starts_both_programs(release: Release) {
    const NAME: &str = "compatible_config";
    with_released_program(release, NAME, |program| {
        let alone = ClusterOptions { witness: false, ..ClusterOptions::plain(SIZE, 1) };
        let options = ClusterOptions { lease_ms: Some(900), ..alone };
        let make = || Cluster::prepare(options);
        scenario(NAME, make, |cluster| {
            let config = cluster.node("n1")?.config;
            let [data, meta] = ["other.data", "other.meta"].map(|name| cluster.dir().join(name));
            let paths = format!("data = \"{}\"\nmeta = \"{}\"\n", data.display(), meta.display());
            let text = fs::read_to_string(&config)?;
            let mut text = format!("{text}{LIMITS}[volume.vol0]\n{paths}");
            let mut only_read = "";
            if release != Release::FIRST {
                text = with_http(&text)?.0 + SECTIONS;
                only_read = SERVICES;
            }
            let add = |text: String, (header, line)| text.replace(header, &format!("{header}\n{line}"));
            if release.level >= Release::THIRD.level {
                text = KEYS.into_iter().fold(text, add) + LOG;
            }
            if release.level >= Release::FOURTH.level {
                text = KEYS_OF_FOURTH.into_iter().fold(text, add);
            }
            fs::write(&config, format!("{text}{only_read}"))?;
            has_every_key(&config, program)?;
            cluster.command(&["config".as_ref(), "check".as_ref(), config.as_os_str()])?.ok()?;
            fs::write(&config, text)?;
            cluster.install("n1", Some(program));
            cluster.start_all()?;
            cluster.stop()?;
            cluster.install("n1", None);
            cluster.start_all()?;
            ensure!(data.exists() && meta.exists(), "the volume is not where the config says");
            Ok(())
        });
        Ok(())
    });
}

blkrepl_tests::test_each_release!(a_config_with_every_released_key_starts_both_programs);
