//! Tests of handshakes and records between two ends in memory. One test checks interoperability with rustls's own
//! record layer.

use std::io::{Read, Write};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use blkrepl_core::types::NodeId;
use proptest::prelude::*;
use rustls::pki_types::ServerName;

use super::fixture::{Cluster, feed, key, shake};
use super::*;

fn meet(client: &Identity, server: &Identity, expect: Expect<'_>) -> (Option<&'static str>, Proof) {
    let client = Handshake::client(client, Purpose::Plain, expect).unwrap();
    let (client, server) = shake(client, Handshake::server(server, Purpose::Plain).unwrap());
    (client.connected(expect).err().map(|error| error.reason().unwrap()), server.accepted().unwrap().1)
}

fn sealed(records: &mut Records, data: &[u8]) -> Vec<u8> {
    let mut out = Vec::new();
    records.seal(&mut out, |out| out.extend_from_slice(data)).unwrap();
    out
}

fn opened(records: &mut Records, mut bytes: Vec<u8>) -> Result<Vec<u8>, TlsError> {
    let mut end = 0;
    let mut at = 0;
    while let Some(DecryptedRecord { record_len, len }) = records.open(&mut bytes[end..], at - end)? {
        end += len;
        at += record_len;
    }
    Ok(bytes[..end].to_vec())
}

#[test]
fn a_server_learns_what_a_certificate_is_worth() {
    let ours = Cluster::new();
    let theirs = Cluster::new();
    let key = key();
    let server = ours.node(1, &self::key());
    let shown = |client: &Identity| {
        let proof = meet(client, &server, Expect::Host(ANY_NODE)).1;
        (proof.key, proof.certified.map_err(|error| error.reason().unwrap()))
    };
    let known = Some(key.fingerprint());
    assert_eq!(shown(&ours.node(2, &key)), (known, Ok(Some(NodeId(2)))));
    assert_eq!(shown(&ours.identity(Subject::Client("urn:blkrepl:node:2"), &key, None)), (known, Ok(None)));
    assert_eq!(shown(&theirs.node(2, &key)), (known, Err("foreign_certificate")));
    assert_eq!(shown(&Identity::bare(&key).unwrap()), (known, Err("foreign_certificate")));
    let ended = Some(SystemTime::now() - Duration::from_secs(5));
    assert_eq!(shown(&ours.identity(Subject::Client("c"), &key, ended)), (known, Err("expired_certificate")));
    assert_eq!(shown(&Identity { own: None, ..server.clone() }), (None, Err("no_certificate")));
}

#[test]
fn two_nodes_agree_on_the_quickest_key_exchange() {
    let node = Cluster::new().node(1, &key());
    let client = Handshake::client(&node, Purpose::Plain, Expect::Host(ANY_NODE)).unwrap();
    let (client, _) = shake(client, Handshake::server(&node, Purpose::Plain).unwrap());
    let group = client.state().negotiated_key_exchange_group().map(|group| group.name());
    assert_eq!(group, Some(rustls::NamedGroup::X25519));
}

#[test]
fn a_client_talks_to_the_server_that_it_expects_and_no_other() {
    let ours = Cluster::new();
    let theirs = Cluster::new();
    let other = key();
    let key = key();
    let client = ours.node(2, &other);
    let refusal = |server: &Identity, expect| meet(&client, server, expect).0;
    let one = Expect::Node(NodeId(1), key.fingerprint());
    assert_eq!(refusal(&ours.node(1, &key), one), None);
    assert_eq!(refusal(&ours.node(3, &key), one), Some("wrong_name"));
    assert_eq!(refusal(&ours.node(1, &other), one), Some("wrong_name"), "a removed node has the authority");
    assert_eq!(refusal(&theirs.node(1, &key), one), Some("foreign_certificate"));
    assert_eq!(refusal(&theirs.node(1, &key), Expect::Host("192.0.2.1")), Some("foreign_certificate"));
    let no_server = ours.identity(Subject::Client(ANY_NODE), &key, None);
    assert_eq!(refusal(&no_server, Expect::Host(ANY_NODE)), Some("foreign_certificate"));
    assert_eq!(refusal(&theirs.node(1, &key), Expect::Key(key.fingerprint())), None);
    assert_eq!(refusal(&ours.node(1, &other), Expect::Key(key.fingerprint())), Some("wrong_name"));
}

#[test]
fn a_certificate_without_its_key_ends_the_handshake() {
    let cluster = Cluster::new();
    let server = cluster.node(1, &key());
    let thief = cluster.node(2, &key());
    let stolen = server.own.as_ref().unwrap().cert.clone();
    let own = rustls::sign::CertifiedKey::new(stolen, Arc::clone(&thief.own.as_ref().unwrap().key));
    let thief = Identity { own: Some(Arc::new(own)), ..thief };
    for (client, server) in [(&thief, &server), (&server, &thief)] {
        let mut client = Handshake::client(client, Purpose::Plain, Expect::Host(ANY_NODE)).unwrap();
        let mut server = Handshake::server(server, Purpose::Plain).unwrap();
        let mut up = Vec::new();
        let mut down = Vec::new();
        let wants = client.advance(&[], &mut up).unwrap();
        let more = feed(&mut server, 5, &mut up, &mut down).unwrap();
        let done = feed(&mut client, wants, &mut down, &mut up)
            .and_then(|_| feed(&mut server, more, &mut up, &mut down));
        assert!(done.is_err_and(|error| error.to_string().contains("BadSignature")));
    }
}

#[test]
fn a_handshake_takes_no_other_protocol_and_no_more_than_its_limit() {
    let identity = Cluster::new().node(1, &key());
    let refusal = |mut bytes: Vec<u8>| {
        let mut server = Handshake::server(&identity, Purpose::Plain).unwrap();
        feed(&mut server, 5, &mut bytes, &mut Vec::new()).unwrap_err().to_string()
    };
    assert!(refusal(b"GET / HTTP/1.1".to_vec()).contains("does not speak TLS"));
    let mut endless = vec![22, 3, 3, 0, 4, 1, 0, 0xff, 0];
    endless.extend([[22, 3, 3, 0x10, 0].as_slice(), &[0; 4096]].concat().repeat(9));
    assert!(refusal(endless).contains("longer than"));
}

#[test]
fn a_record_counts_once_in_its_place_and_on_its_connection() {
    let cluster = Cluster::new();
    let pair = || cluster.pair(Purpose::Plain, Purpose::Plain);
    let (mut client, mut server) = pair();
    let first = sealed(&mut client, b"one");
    let second = sealed(&mut client, b"two");
    assert!(matches!(opened(&mut pair().1, first.clone()), Err(TlsError::Forged)), "another connection");
    assert!(matches!(opened(&mut client, first.clone()), Err(TlsError::Forged)), "the other direction");
    assert_eq!(opened(&mut server, [first.clone(), second].concat()).unwrap(), b"onetwo");
    assert!(matches!(opened(&mut server, first.clone()), Err(TlsError::Forged)), "again");
    for at in (0..first.len()).filter(|at| ![3, 4].contains(at)) {
        let (mut client, mut server) = pair();
        let mut record = sealed(&mut client, b"one");
        record[at] ^= 1;
        assert!(matches!(opened(&mut server, record), Err(TlsError::Forged)), "byte {at}");
    }
}

#[test]
fn a_worn_key_is_changed_unless_one_end_has_given_its_keys_to_the_kernel() {
    let cluster = Cluster::new();
    for (here, there) in [(false, false), (false, true), (true, false)] {
        let (mut client, mut server) =
            cluster.pair(Purpose::Peer { kernel: here }, Purpose::Peer { kernel: there });
        for (from, to) in [(0, 1), (1, 0)] {
            let ends = [&mut client, &mut server];
            ends[from].wear(1);
            let mut bytes = sealed(ends[from], b"last");
            let next = ends[from].seal(&mut bytes, |out| out.extend_from_slice(b" next"));
            assert_eq!(matches!(next, Err(TlsError::Spent)), here || there);
            let expected = if here || there { "last" } else { "last next" };
            assert_eq!(opened(ends[to], bytes).unwrap(), expected.as_bytes());
            assert_eq!(ends[from].tx.sequence, 1, "one record under the first key, or under the new one");
        }
    }
}

/// The client is plain rustls with its own record layer. It requests key updates, and ends with `close_notify`.
#[test]
fn records_are_those_of_another_implementation() {
    let cluster = Cluster::new();
    let identity = cluster.node(1, &key());
    for suite in rustls::crypto::ring::ALL_CIPHER_SUITES.iter().filter(|suite| suite.tls13().is_some()) {
        let provider = provider();
        let provider = rustls::crypto::CryptoProvider { cipher_suites: vec![*suite], ..provider };
        let config = rustls::ClientConfig::builder_with_provider(provider.into())
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(rustls::RootCertStore { roots: identity.trusted.to_vec() })
            .with_no_client_auth();
        let name = ServerName::try_from("192.0.2.1").unwrap();
        let mut client = rustls::ClientConnection::new(config.into(), name).unwrap();
        let (mut near, far) = std::os::unix::net::UnixStream::pair().unwrap();
        let identity = identity.clone();
        let echo = std::thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build().unwrap();
            runtime.block_on(async {
                far.set_nonblocking(true).unwrap();
                let far = tokio::net::UnixStream::from_std(far).unwrap();
                let (mut from, mut to) =
                    tokio::io::split(accept(far, &identity, Purpose::Plain).await.unwrap().0);
                tokio::io::copy(&mut from, &mut to).await.unwrap();
                tokio::io::AsyncWriteExt::shutdown(&mut to).await.unwrap();
            });
        });
        for len in [1, 100, PLAIN_LEN_MAX, PLAIN_LEN_MAX + 1, 40_000] {
            let data = (0..len).map(|at| (at % 7) as u8).collect::<Vec<u8>>();
            let mut back = vec![9; len];
            let mut stream = rustls::Stream::new(&mut client, &mut near);
            stream.write_all(&data).unwrap();
            stream.read_exact(&mut back).unwrap();
            assert!(back == data, "{suite:?}, {len} bytes");
            client.refresh_traffic_keys().unwrap();
        }
        client.send_close_notify();
        assert_eq!(rustls::Stream::new(&mut client, &mut near).read(&mut [0]).unwrap(), 0, "an end in order");
        echo.join().unwrap();
    }
}

#[test]
fn a_directory_is_read_as_people_save_it_and_a_bad_file_is_named() {
    let cluster = Cluster::new();
    let key = key();
    let dir = tempfile::tempdir().unwrap();
    let write = |name: &str, text: &str| std::fs::write(dir.path().join(name), text).unwrap();
    let error = || Identity::from_dir(dir.path()).unwrap_err().to_string();
    assert!(error().contains(CA_CERT));
    write(CA_CERT, &format!("\u{feff}{}", cluster.0.certificate().to_pem().replace('\n', "\r\n")));
    assert!(Identity::from_dir(dir.path()).unwrap().own.is_none());
    write(CLIENT_CERT, &cluster.0.issue(Subject::Client("c"), &key, None).unwrap().to_pem());
    assert!(error().contains(CLIENT_KEY));
    write(CLIENT_KEY, &self::key().to_pem());
    assert!(error().contains("not the certificate's"));
    std::fs::write(dir.path().join(CLIENT_KEY), text::Encoding::Little.encode(&key.to_pem())).unwrap();
    let (refusal, proof) =
        meet(&Identity::from_dir(dir.path()).unwrap(), &cluster.node(1, &key), Expect::Host("x"));
    assert_eq!((refusal, proof.certified.ok()), (None, Some(None)));
}

/// A reader that returns at most the given number of bytes per read.
struct Pieces<'a>(&'a [u8], usize);

impl Read for Pieces<'_> {
    fn read(&mut self, out: &mut [u8]) -> std::io::Result<usize> {
        let len = out.len().min(self.1);
        self.0.read(&mut out[..len])
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 32, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn a_stream_reads_what_was_written_however_it_arrives(
        lens in prop::collection::vec(0usize..40_000, 0..12), piece in 1usize..50_000, ahead in any::<bool>(),
    ) {
        let (client, server) = Cluster::new().pair(Purpose::Device, Purpose::Plain);
        let mut writer = TlsStream::new(Vec::new(), client);
        let mut all = Vec::new();
        for len in lens {
            let data: Vec<u8> = (0..len).map(|at| (at % 5 * len) as u8).collect();
            writer.write_all(&data).unwrap();
            all.extend(data);
        }
        writer.flush().unwrap();
        let mut reader = TlsStream::new(Pieces(writer.socket(), piece), server);
        if ahead {
            reader.read_ahead();
        }
        let mut back = Vec::new();
        reader.read_to_end(&mut back).unwrap();
        prop_assert!(back == all);
    }
}

#[test]
fn a_key_in_the_form_of_sec_1_is_the_same_key() {
    use rustls::pki_types::PrivateKeyDer;
    /// In what ring writes, the version and the algorithm take so many bytes before the key.
    const PKCS8_HEAD_LEN: usize = 29;
    let key = key();
    let sec1 = key.der().secret_der()[PKCS8_HEAD_LEN..].to_vec();
    let read = |bytes: &[u8]| Key::from_der(&PrivateKeyDer::Sec1(bytes.into())).map(|key| key.fingerprint());
    assert_eq!(read(&sec1), Some(key.fingerprint()));
    assert_eq!(read(&sec1[..sec1.len() - 1]), None);
}
