//! Tests of reading and writing a cluster file.

use proptest::prelude::*;

use super::read::parse;
use super::{Setup, print};

/// A file with every kind of table and value. Whatever may be secret has `s3cret` in it.
pub(crate) const EVERYTHING: &str = r#"
[pool.fast]
n1.lvm = "vg0/thin"
n2.dir = "/srv/fast"

[volume.db]
size = "1.5GiB"
pool = "fast"
restore_after = "30m"
follow_writer = "on"
snapshot_space = "300MiB"
snapshot_limit = "1GiB"
replicas = ["n1", "n2"]
durability = "always"
peer_timeout = "2500ms"
disk_timeout = "1m"
intent_regions = 64
resync_window = "16MiB"
resync_latency = "20ms"

[volume."vm.1"]
size = 12288
sharing = "shared"

[service.db]
volume = "db"
mount = "/srv/db"
options = "password=s3cret"
address = "10.0.0.100/24"
start = ["nginx", """daemon:cd /
echo s3cret"""]
stop = "stop --password s3cret"
check = { http = "http://user:s3cret@localhost/", every = "2s" }
snapshot = { before = "lock s3cret", after = "unlock s3cret" }

[service.vm]
stopped = true
volume = "vm.1"
domain = "vm"
migrate = "qemu+ssh://s3cret@{node}/system"
after = "db"

[client.backup]
volumes = ["db:ro", "vm.1"]
expires = "2099-01-31"

[notify]
mail = ["ops@example.org"]
smtp = "smtps://example.org:465"
smtp_user = "cluster"
smtp_password = "s3cret-password"
webhook = "https://example.org/s3cret"
webhook_token = "s3cret-token"
command = "page --key s3cret"
interval = 30

[accept]
no_witness = true
no_standby = ["db"]
"#;

pub(crate) fn setup(text: &str) -> Setup {
    parse("f.toml", text.as_bytes()).map_or_else(|why| panic!("{why}"), |(setup, _)| setup)
}

fn printed(setup: &Setup) -> String {
    print::text(&print::sections(setup))
}

fn mistakes(text: &str) -> String {
    parse("f.toml", text.as_bytes()).err().unwrap_or_else(|| panic!("{text} is accepted")).text
}

#[test]
fn what_is_printed_is_read_back_and_printed_alike() {
    let all = setup(EVERYTHING);
    assert_eq!(setup(&printed(&all)), all);
    assert!(printed(&all).contains("[volume.\"vm.1\"]\nsize = \"12KiB\"\nsharing = \"shared\"\n\n"));
    assert_eq!(setup(&printed(&Setup::default())), Setup::default());
}

#[test]
fn a_file_is_read_however_it_is_saved() {
    let windows = format!("\u{feff}{}", EVERYTHING.replace('\n', "\r\n"));
    let wide: Vec<u8> = windows.encode_utf16().flat_map(u16::to_le_bytes).collect();
    for bytes in [windows.into_bytes(), wide, EVERYTHING.replace('\n', "\r").into_bytes()] {
        assert_eq!(parse("f", &bytes).ok().map(|(setup, _)| setup), Some(setup(EVERYTHING)));
    }
}

#[test]
fn ordinary_spellings_mean_the_same() {
    for (from, to) in [
        ("\"1.5GiB\"", "\" 1536 m\""),
        ("[\"n1\", \"n2\"]", "'n1, n2'"),
        ("\"always\"", "'Always'"),
        ("\"vg0/thin\"", "'/dev/vg0/thin'"),
        ("/srv/fast", "/srv/fast/"),
        ("= 64", "= '64'"),
        ("\"2500ms\"", "'2.5s'"),
        ("\"2099-01-31\"", "2099-01-31"),
        ("\"2099-01-31\"", "2099-01-31T00:00:00Z"),
        ("[\"db:ro\", \"vm.1\"]", "'vm.1:rw,db:read-only'"),
    ] {
        assert!(EVERYTHING.contains(from), "{from}");
        assert_eq!(setup(&EVERYTHING.replace(from, to)), setup(EVERYTHING), "{to}");
    }
}

#[test]
fn a_mistake_is_named_with_file_line_and_key_and_without_a_secret() {
    for (text, words) in [
        ("[volume.a]\nsize = '1G'\nsise = 1", "f.toml, line 3, key volume.a.sise: there is no such key"),
        ("\n[volume.a]\nsharing = 'shared'", "line 2, key volume.a: add `size`"),
        ("[volume.a]\nsize = 10", "line 2, key volume.a.size"),
        (
            "[volume.a]\nsize = '1G'\npeer_timeout = 2",
            "line 3, key volume.a.peer_timeout: write a time with its unit",
        ),
        ("[volume.a]\nsize = '1G'\nreplicas = ['a', 'a']", "named twice"),
        ("[volume]\nsize = '1G'", "line 2, key volume.size: each volume has a table"),
        ("[[volume]]\nsize = '1G'", "line 1, key volume: each volume has a table"),
        ("[pool.a]\nn1 = 'vg0'", "line 2, key pool.a.n1: write NODE.dir"),
        ("[pool.a]\nn1.dir = 'srv'", "line 2, key pool.a.n1: name the whole path"),
        ("[volume.a]\nsize = '1G'\ncopies = 2\nreplicas = 'a'", "line 3, key volume.a.copies"),
        ("[accept]\ndegraded = ['a']", "line 2, key accept.degraded: there is no such key; the keys are"),
        (
            "[backup.a]\nfull_every = '1m'\nto = '/b'\nvolumes = 'a'",
            "line 2, key backup.a.full_every: full_every 1m",
        ),
        ("\n", "f.toml, line 1: it is empty"),
        ("[volumes.a]", "line 1, key volumes: a cluster file has"),
        ("[client.'../a']", "is not a name"),
        ("[volume.a]\n[volume.a]", "line 2"),
        ("[service.a]\nstart = 'a'\nmout = '/'", "line 3, key service.a.mout: unknown field"),
        ("[service.a]\nstart = 'a'\nstopped = 'yes'", "line 3, key service.a.stopped: expected a boolean"),
        ("[service.a]\nstart = 'a'\nrestarts = 99", "line 3, key service.a.restarts: `restarts` is at most"),
        ("[service.a]\nstart = 'a'\ncheck.tries = 0", "line 3, key service.a.check: `check.tries`"),
        ("[notify]\nsmtp_password = 's3cret", "line 2, key smtp_password"),
        (
            "[backup.a]\nvolumes = 'a'\nto = '/b'\nevery = '1h'\ncheck_every = '2y'",
            "line 5, key backup.a.check_every",
        ),
        ("[notify]\nsmtp_pasword = 's3cret'", "line 2, key notify.smtp_pasword"),
        ("[notify]\nmail = { a = 's3cret' }", "line 2, key notify.mail: expected a list"),
        ("[volume.a]\nsize = \u{201c}1G\u{201d}", "quotation mark"),
    ] {
        let why = mistakes(text);
        assert!(why.contains(words) && !why.contains("s3cret"), "{text}: {why}");
    }
    assert_eq!(mistakes("[volume.b]\n[volume.a]\n[x]").lines().count(), 4, "all are named at once");
}

#[test]
fn the_example_of_the_manual_is_valid() {
    let page = include_str!("../../../../../docs/how-to/apply.md");
    let example = setup(page.split("```toml\n").nth(1).and_then(|rest| rest.split("```").next()).unwrap());
    assert!(!example.volumes.is_empty() && !example.services.is_empty() && example.notify.is_some());
}

proptest! {
    #[test]
    fn a_damaged_file_is_refused_or_printed_as_it_was_read(
        at in 0..EVERYTHING.len(), cut in 0..12usize, put in "[\\[\\]{}\"'=.,0-9a-z\n\u{e4}\u{1}]{0,4}",
    ) {
        let text = format!("{}{put}{}", &EVERYTHING[..at], &EVERYTHING[EVERYTHING.len().min(at + cut)..]);
        match parse("f", text.as_bytes()) {
            Ok((read, _)) => prop_assert_eq!(setup(&printed(&read)), read),
            Err(why) => prop_assert!(why.text.starts_with("f, line "), "{}", why),
        }
    }
}
