//! Whole config files: their defaults, and the errors that name a line and a key.

use std::time::Duration;

use blkrepl_core::types::NodeId;
use blkrepl_nbd::ConnectionLimits;

use super::*;

const GOOD: &str = r#"
[node]
id = 1
name = "n1"
kind = "data"

[listen]
control = "127.0.0.1:7101"
peer = "127.0.0.1:7102"
nbd_tcp = "127.0.0.1:10809"

[[cluster]]
id = 1
name = "n1"
kind = "data"
control = "127.0.0.1:7101"
peer = "127.0.0.1:7102"
nbd = "127.0.0.1:10809"

[[cluster]]
id = 3
name = "n3"
kind = "witness"
control = "127.0.0.1:7301"
peer = "127.0.0.1:7302"

[volume.vol0]
data = "/dev/vg/vol0"
"#;

fn parse_text(text: &str) -> Result<NodeConfig, ConfigError> {
    parse(Path::new("/srv/n1/node.toml"), text)
}

fn error(text: &str) -> String {
    parse_text(text).unwrap_err().to_string()
}

#[test]
fn a_second_address_is_another_host_of_the_same_reach() {
    let with = |host: &str| GOOD.replacen("[listen]", &format!("[listen]\nsecond = \"{host}\""), 1);
    let config = parse_text(&with("::1")).unwrap();
    assert_eq!(config.addrs().other(config.peer.as_str()).as_deref(), Some("[::1]:7102"));
    assert_eq!(config.addrs_of(&config.founders[1]).second, "");
    for (host, said) in [
        ("127.0.0.1", "is the first address"),
        ("127.0.0.2:7101", "has a port"),
        ("0.0.0.0", "every address"),
        ("10.1.0.1", "only one of"),
        ("", "no address"),
    ] {
        let error = error(&with(host));
        assert!(error.contains("listen.second") && error.contains(said), "{host}: {error}");
    }
}

#[test]
fn a_good_file_gives_defaults_and_absolute_paths() {
    let config = parse_text(GOOD).unwrap();
    assert_eq!(config.dir, Path::new("/srv/n1"));
    assert_eq!(config.admin, Path::new("/srv/n1/admin.sock"));
    assert_eq!(config.nbd_unix, Path::new("/srv/n1/nbd.sock"));
    assert_eq!(config.timing.lease, Duration::from_millis(1500));
    assert_eq!(config.founders.len(), 2);
    assert_eq!(config.volumes["vol0"].data.as_deref(), Some(Path::new("/dev/vg/vol0")));
    assert_eq!(config.volumes["vol0"].meta, None);
}

#[test]
fn limits_on_clients_have_defaults_and_an_idle_connection_stays() {
    let nbd = parse_text(GOOD).unwrap().nbd;
    assert_eq!((nbd.connections, nbd.idle_timeout), (ConnectionLimits::default(), None));
    assert_eq!(nbd.handshake_timeout, Duration::from_secs(10));
    let few = parse_text(&format!("{GOOD}\n[nbd]\nconnections_max = 7\nidle_timeout_s = 0\n")).unwrap().nbd;
    assert_eq!(few.connections, ConnectionLimits { all: 7, per_client: 7 });
    assert_eq!(few.idle_timeout, None);
    let idle = parse_text(&format!("{GOOD}\n[nbd]\nidle_timeout_s = 60\n")).unwrap().nbd.idle_timeout;
    assert_eq!(idle, Some(Duration::from_secs(60)));
}

#[test]
fn unknown_keys_are_refused_with_file_line_and_what_is_allowed() {
    let text =
        error(&GOOD.replace("name = \"n1\"\nkind = \"data\"\n\n", "nmae = \"n1\"\nkind = \"data\"\n\n"));
    assert!(text.contains("/srv/n1/node.toml"), "{text}");
    assert!(text.contains("line 4"), "{text}");
    assert!(text.contains("nmae") && text.contains("expected one of"), "{text}");
}

#[test]
fn wrong_kind_names_the_allowed_ones() {
    let text = error(&GOOD.replace("\"witness\"", "\"arbiter\""));
    assert!(text.contains("arbiter") && text.contains("witness"), "{text}");
}

#[test]
fn values_that_break_a_rule_name_line_and_key() {
    let cases = [
        (
            GOOD.replace(
                "control = \"127.0.0.1:7101\"\npeer = \"127.0.0.1:7102\"\nnbd_tcp",
                "control = \"10.0.0.1\"\npeer = \"127.0.0.1:7102\"\nnbd_tcp",
            ),
            "line 8, key listen.control",
        ),
        (GOOD.replacen("id = 1", "id = 7", 1), "line 3, key node.id"),
        (GOOD.replace("id = 3", "id = 1"), "key cluster.id"),
        (GOOD.replacen("id = 1", "id = 0", 1), "ids start at 1"),
        (GOOD.replacen("kind = \"data\"", "kind = \"witness\"", 1), "key node.kind"),
        (GOOD.replacen("name = \"n1\"", "name = \"a b\"", 1), "key node.name"),
        (
            format!("{GOOD}\n[timing]\nlease_ms = 500\n"),
            "key timing.renew_ms: must be at most half of lease_ms",
        ),
        (format!("[timing]\nelection_min_ms = 199\n{GOOD}"), "line 2, key timing.heartbeat_ms"),
        (format!("{GOOD}\n[timing]\nlease_ms = 1\n"), "not in 10 to 600000"),
        (
            format!("{GOOD}\n[timing]\nlease_ms = 80000\n"),
            "key timing.lease_ms: must be between 100 and 60000",
        ),
        (format!("{GOOD}\n[nbd]\nconnections_max = 0\n"), "key nbd.connections_max: 0 is not in 1 to 65536"),
        (
            format!("{GOOD}\n[nbd]\nconnections_max = 8\nconnections_per_client_max = 9\n"),
            "key nbd.connections_per_client_max: 9 is not in 1 to 8",
        ),
        (
            format!("{GOOD}\n[nbd]\nhandshake_timeout_s = 601\n"),
            "key nbd.handshake_timeout_s: 601 is not in 1 to 600",
        ),
        (
            format!("{GOOD}\n[nbd]\nidle_timeout_s = 9\n"),
            "key nbd.idle_timeout_s: 9 is not 0 (never) or in 10 to 604800 seconds",
        ),
    ];
    for (text, expected) in cases {
        let error = error(&text);
        assert!(error.contains(expected), "expected '{expected}' in: {error}");
    }
}

#[test]
fn an_address_that_leads_clients_nowhere_is_a_doubt_and_no_error() {
    let doubts =
        |nbd: &str| parse_text(&GOOD.replacen("nbd = \"127.0.0.1:10809\"", nbd, 1)).unwrap().doubts();
    for good in ["nbd = '10.0.0.1:10809'", "nbd = 'n1.example'", "nbd = '[fd00::1]'"] {
        assert_eq!(doubts(good), Vec::<String>::new(), "{good}");
    }
    for (bad, said) in
        [("nbd = 'n1:1080g'", "'n1:1080g'"), ("nbd = 'nbd://n1:1'", "nbd://"), ("", "no `nbd`")]
    {
        let doubts = doubts(bad);
        assert!(doubts.len() == 1 && doubts[0].contains(said), "{bad}: {doubts:?}");
    }
}

#[test]
fn a_home_directory_is_no_path() {
    let text = format!("{GOOD}meta = \"~/vol0.meta\"\n");
    assert!(error(&text).contains("line 29, key volume.vol0.meta: '~/vol0.meta'"), "{}", error(&text));
    let text = GOOD.replacen("kind = \"data\"\n", "kind = \"data\"\ndir = \"~\"\n", 1);
    assert!(error(&text).contains("line 6, key node.dir"), "{}", error(&text));
    // For a path that begins with `~`, the first release created a directory named `~`. Such a directory stays usable.
    let dir = tempfile::tempdir().unwrap();
    std::fs::create_dir(dir.path().join("~")).unwrap();
    assert_eq!(parse(&dir.path().join("node.toml"), &text).unwrap().dir, dir.path().join("~"));
}

#[test]
fn a_file_is_read_as_editors_save_it() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("node.toml");
    std::fs::write(&file, GOOD).unwrap();
    let plain = load(&file).unwrap();
    let utf16 = "\u{feff}".encode_utf16().chain(GOOD.encode_utf16()).flat_map(u16::to_le_bytes).collect();
    let saved = [format!("\u{feff}{GOOD}").into_bytes(), utf16, GOOD.replace('\n', "\r\n").into_bytes()];
    for bytes in saved {
        std::fs::write(&file, bytes).unwrap();
        assert_eq!(load(&file).unwrap(), plain);
    }
    std::fs::write(&file, GOOD.replacen("name =", "name\u{a0}=", 1)).unwrap();
    let error = load(&file).unwrap_err().to_string();
    assert!(error.contains("line 4 has a space of a special kind"), "{error}");
    std::fs::write(&file, b"[node]\nname = \"n\xe4\"\n").unwrap();
    let error = load(&file).unwrap_err().to_string();
    assert!(error.contains("node.toml: line 2 ") && error.contains("UTF-8"), "{error}");
}

#[test]
fn a_socket_path_that_linux_would_cut_is_refused() {
    let long = format!("/srv/{}/node.toml", "d".repeat(120));
    let text = parse(Path::new(&long), GOOD).unwrap_err().to_string();
    assert!(text.contains("choose a shorter directory"), "{text}");
}

#[test]
fn without_a_list_a_node_is_reached_where_it_listens() {
    let (alone, _) = GOOD.split_once("[[cluster]]").unwrap();
    let config = parse_text(alone).unwrap();
    let [me] = config.founders.as_slice() else { panic!("{:?}", config.founders) };
    assert_eq!(
        (me.id, me.control.as_str(), me.nbd.as_str()),
        (NodeId(1), "127.0.0.1:7101", "127.0.0.1:10809")
    );
    let text = error(&alone.replacen("127.0.0.1:7102", "0.0.0.0:7102", 1));
    assert!(text.contains("key listen.peer: 0.0.0.0:7102 is nowhere"), "{text}");
}

#[test]
fn names_are_safe_for_paths() {
    for bad in ["", ".", "../x", "a/b", "-x", "a b"] {
        assert!(check_name(bad).is_err(), "{bad}");
    }
    assert!(check_name("vol0.db-1_x").is_ok());
}
