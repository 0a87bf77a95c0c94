//! The client over TLS against nbdkit, whose TLS is GnuTLS's. Skipped where nbdkit is not installed.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use blkrepl_core::types::NodeId;
use blkrepl_nbd::bench::{self, BenchOptions, Workload};
use blkrepl_nbd::{
    ClientNegotiation, NbdClient, NbdError, NbdUri, OptionErrorKind, Request, WithoutTls, connect_raw,
    list_exports, size_of,
};
use blkrepl_tests::memory_server::{pattern, quick};
use blkrepl_tests::report;
use blkrepl_tls::{Authority, Identity, Key, Purpose, Subject};

const SIZE: u64 = 32 << 20;
const CLIENT_TIMEOUT: Duration = Duration::from_secs(20);

/// Writes the files of a server and a client of a new authority.
fn certificates(dir: &Path) -> PathBuf {
    fs::create_dir(dir).unwrap();
    let authority = Authority::new(Key::new().unwrap()).unwrap();
    fs::write(dir.join(blkrepl_tls::CA_CERT), authority.certificate().to_pem()).unwrap();
    for (subject, certificate, private) in [
        (
            Subject::Node { id: NodeId(1), name: "n1", hosts: &[] },
            blkrepl_tls::SERVER_CERT,
            blkrepl_tls::SERVER_KEY,
        ),
        (Subject::Client("db"), blkrepl_tls::CLIENT_CERT, blkrepl_tls::CLIENT_KEY),
    ] {
        let key = Key::new().unwrap();
        fs::write(dir.join(certificate), authority.issue(subject, &key, None).unwrap().to_pem()).unwrap();
        fs::write(dir.join(private), key.to_pem()).unwrap();
    }
    dir.to_owned()
}

/// A running nbdkit.
struct Nbdkit {
    child: Child,
    dir: tempfile::TempDir,
    plain: NbdUri,
    secure: NbdUri,
}

impl Nbdkit {
    fn start(test: &str, mode: &str) -> Option<Self> {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("nbd.sock");
        let ready = dir.path().join("pid");
        let folder = certificates(&dir.path().join("own"));
        let mut command = Command::new("nbdkit");
        command.args(["--exit-with-parent", "--tls-verify-peer", "--tls", mode, "--tls-certificates"]);
        command.arg(&folder).arg("-U").arg(&socket).arg("-P").arg(&ready).stderr(Stdio::null());
        let Ok(child) = command.args(["memory", &SIZE.to_string()]).spawn() else {
            report::skipped(test, "nbdkit is not installed");
            return None;
        };
        let plain = NbdUri::unix(socket, "");
        let server = Self { child, dir, secure: plain.clone().with_tls(folder), plain };
        let end = Instant::now() + CLIENT_TIMEOUT;
        while !ready.exists() {
            assert!(Instant::now() < end, "nbdkit does not start");
            std::thread::sleep(Duration::from_millis(10));
        }
        Some(server)
    }
}

impl Drop for Nbdkit {
    fn drop(&mut self) {
        let _ended = self.child.kill().and_then(|()| self.child.wait());
    }
}

#[test]
fn what_is_written_inside_tls_is_read_back_whatever_its_length() {
    let Some(server) = Nbdkit::start("client_tls_data", "require") else { return };
    assert_eq!(size_of(&server.secure, quick()).unwrap(), SIZE);
    assert_eq!(list_exports(&server.secure, quick()).unwrap(), [""]);
    let mut client = NbdClient::connect(&server.secure, quick()).unwrap();
    // Around a record, the client's stage and what it gathers; the last is more than a socket holds.
    let lengths = [1, 4096, 16_356, 16_357, 16_384, 65_520, 65_536, 131_044, 131_073, 8 << 20];
    let mut places = Vec::new();
    let mut offset = 0;
    for len in lengths {
        let data = pattern(offset, len);
        client.submit(Request::Write { offset, data: &data, fua: false }).unwrap();
        places.push((offset, data));
        offset += len as u64;
    }
    for _ in lengths {
        client
            .poll(CLIENT_TIMEOUT)
            .unwrap()
            .expect("the last bytes of a request are sent, too")
            .result
            .unwrap();
    }
    let mut expected = BTreeMap::new();
    for (offset, data) in places {
        let len = u32::try_from(data.len()).unwrap();
        expected.insert(client.submit(Request::Read { offset, len }).unwrap(), data);
    }
    for _ in lengths {
        let done = client.poll(CLIENT_TIMEOUT).unwrap().expect("no answer stays behind in TLS");
        assert!(done.result.unwrap() == expected[&done.handle], "{:?} reads something else", done.handle);
    }
    client.disconnect().unwrap();
}

#[test]
fn the_load_generator_ends_each_load_inside_tls() {
    let Some(server) = Nbdkit::start("client_tls_bench", "require") else { return };
    for (read_percent, block_size, depth, connections) in
        [(50, 4096, 1, 1), (100, 4096, 128, 2), (0, 1 << 20, 4, 1), (0, 1 << 20, 1, 2), (100, 1 << 20, 2, 2)]
    {
        let job = Workload { read_percent, block_size, ..Workload::default() };
        let count = 8 * depth as u64;
        let options = BenchOptions {
            connections,
            count: Some(count),
            warm_up: Duration::ZERO,
            time: CLIENT_TIMEOUT,
            destroys_data: true,
            ..BenchOptions::new(job, depth)
        };
        assert!(bench::run(&server.secure, &options).unwrap().operations >= count, "{options:?}");
    }
}

#[test]
fn wrong_certificates_and_plain_text_are_refused_for_good() {
    let Some(server) = Nbdkit::start("client_tls_refusals", "require") else { return };
    let refusal = |uri: &NbdUri| {
        let error = NbdClient::connect(uri, quick()).unwrap_err();
        assert!(!error.is_transient(), "{error}");
        error
    };
    assert!(matches!(refusal(&server.plain), NbdError::Refused { kind: OptionErrorKind::TlsRequired, .. }));
    let with = |dir: PathBuf| refusal(&server.plain.clone().with_tls(dir)).to_string();
    assert!(with(server.dir.path().join("none")).contains("none/ca-cert.pem"));
    let foreign = certificates(&server.dir.path().join("foreign"));
    assert!(with(foreign).contains("not one of this cluster"));
    assert!(matches!(connect_raw(&server.secure, quick()), Err(NbdError::Usage(_))));
}

#[test]
fn a_server_without_tls_is_used_only_by_who_says_so() {
    let Some(server) = Nbdkit::start("client_tls_off", "off") else { return };
    let error = NbdClient::connect(&server.secure, quick()).unwrap_err().to_string();
    assert!(error.starts_with("TLS: the server does not offer it"), "{error}");
    let identity = Identity::from_dir(&server.dir.path().join("own")).unwrap();
    let open = ClientNegotiation::open(&server.plain.target, quick()).unwrap();
    assert!(open.is_local());
    let plain = open.start_tls(&identity, Purpose::Plain, "localhost", WithoutTls::GoOn).unwrap();
    assert_eq!(plain.size_of("").unwrap(), SIZE);
}
