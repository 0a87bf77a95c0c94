//! `ctl/dist/node.toml.example` and docs/reference/config.md against the parser: both have every key, and their
//! defaults are the real ones.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use blkrepl_host::config::services::ServicesConfig;
use blkrepl_host::config::{self, ConfigError, NodeConfig};
use toml::{Table, Value};

const EXAMPLE: &str = include_str!("../../../ctl/dist/node.toml.example");
const REFERENCE: &str = include_str!("../../../docs/reference/config.md");

fn parse(text: &str) -> Result<NodeConfig, ConfigError> {
    config::parse(Path::new("/etc/blkrepl/node.toml"), text)
}

/// The example with all of its optional lines.
fn whole() -> String {
    let lines = EXAMPLE.lines().filter(|line| !line.starts_with("# "));
    lines.map(|line| format!("{}\n", line.trim_start_matches('#'))).collect()
}

/// The keys that the parser takes below the line `head`: it names them when it meets another one.
fn known(head: &str) -> BTreeSet<String> {
    let text =
        format!("\n{}", whole()).replacen(&format!("{head}\n"), &format!("{head}\nunheard_of = 1\n"), 1);
    let said = parse(&text).expect_err("an unknown key is refused").to_string();
    let (_, list) = said.split_once("expected").expect("the refusal names the keys");
    list.split('`').skip(1).step_by(2).map(str::to_owned).collect()
}

#[test]
fn the_example_has_every_key() {
    let file: Table = whole().parse().unwrap();
    let keys = |value: &Value| value.as_table().unwrap().keys().cloned().collect::<BTreeSet<_>>();
    assert_eq!(file.keys().cloned().collect::<BTreeSet<_>>(), known(""));
    for (name, section) in &file {
        let (head, section) = match name.as_str() {
            "cluster" => ("[[cluster]]".to_owned(), &section[0]),
            "volume" => ("[volume.vol0]".to_owned(), &section["vol0"]),
            _ => (format!("[{name}]"), section),
        };
        assert_eq!(keys(section), known(&head), "{head}");
    }
}

#[test]
fn optional_lines_show_the_defaults() {
    let plain = parse(EXAMPLE).unwrap();
    let whole = parse(&whole()).unwrap();
    let with_the_examples = NodeConfig {
        http: whole.http.clone(),
        sums_cache: whole.sums_cache,
        feature_level_max: whole.feature_level_max,
        second: whole.second.clone(),
        services: Some(ServicesConfig::default()),
        volumes: whole.volumes.clone(),
        log_levels: whole.log_levels.clone(),
        has_list: true,
        ..plain
    };
    assert_eq!(whole, with_the_examples);
}

#[test]
fn the_reference_has_every_key_with_its_default() {
    let mut defaults = BTreeMap::new();
    for row in REFERENCE.lines().filter(|line| line.starts_with("| `")) {
        let cells: Vec<&str> = row.split('|').map(str::trim).collect();
        defaults.insert(cells[1].replace('`', "").replace(".NAME.", "."), cells[3].replace('`', ""));
    }
    let mut keys = BTreeSet::new();
    for (name, section) in &whole().parse::<Table>().unwrap() {
        let section = section.get(0).or(section.get("vol0")).unwrap_or(section);
        for (key, value) in section.as_table().unwrap() {
            let key = format!("{name}.{key}");
            let is_optional = ["admin", "services", "timing", "nbd", "tls"].contains(&name.as_str());
            if let Some(stated) = defaults.get(&key)
                && is_optional
                && !value.is_array()
            {
                let real = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
                assert_eq!(stated.split(' ').next(), Some(real.as_str()), "the default of {key}");
            }
            keys.insert(key);
        }
    }
    assert_eq!(defaults.into_keys().collect::<BTreeSet<_>>(), keys);
}
