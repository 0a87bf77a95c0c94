//! What a stranger sends to a node's ports: a TLS handshake, records behind it, a question of enrolment, an HTTP
//! request.

use std::io::Read;
use std::pin::pin;
use std::sync::{Arc, LazyLock};
use std::task::{Context, Poll, Waker};

use blkrepl_cluster::ClusterState;
use blkrepl_core::types::NodeId;
use blkrepl_membership::peers::tls::enrol;
use blkrepl_node::http::{self, HttpRequest, Route};
use blkrepl_tls::{
    ANY_NODE, Authority, HANDSHAKE_LEN_MAX, Handshake, Identity, Key, PLAIN_LEN_MAX, Purpose, RECORD_LEN_MAX,
    Subject, TlsError, TlsStream,
};
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{ClientConfig, ClientConnection, ConnectionTrafficSecrets, RootCertStore};

use crate::Verdict;
use crate::input::Input;

/// A node, and the makings of a client that is rustls alone.
struct Parties {
    node: Identity,
    roots: Arc<RootCertStore>,
    client: CertifiedKey,
}

#[expect(deprecated, reason = "the product's provider")]
fn provider() -> rustls::crypto::CryptoProvider {
    rustls::crypto::ring::default_provider()
}

static PARTIES: LazyLock<Parties> = LazyLock::new(|| {
    let authority = Authority::new(Key::new().expect("a key")).expect("an authority");
    let key = Key::new().expect("a key");
    let subject = Subject::Node { id: NodeId(1), name: "n1", hosts: &[] };
    let certificate = authority.issue(subject, &key, None).expect("a certificate");
    let der = |pem: String| CertificateDer::from_pem_slice(pem.as_bytes()).expect("PEM");
    let mut roots = RootCertStore::empty();
    roots.add(der(authority.certificate().to_pem())).expect("a root");
    let secret = PrivateKeyDer::from_pem_slice(key.to_pem().as_bytes()).expect("PEM");
    Parties {
        node: Identity::new(authority.certificate(), &certificate, &key).expect("an identity"),
        roots: Arc::new(roots),
        client: CertifiedKey::from_der(vec![der(certificate.to_pem())], secret, &provider())
            .expect("a client"),
    }
});

/// What a node presents.
pub(crate) fn node() -> Identity {
    PARTIES.node.clone()
}

/// Feeds a server what it wants of `bytes`. Returns what it still wants.
fn feed(server: &mut Handshake, bytes: &[u8], out: &mut Vec<u8>) -> Result<usize, TlsError> {
    let mut input = Input::new(bytes);
    let mut wants = server.advance(&[], out)?;
    let mut taken = 0;
    while let Some(part) = input.exactly(wants)
        && wants > 0
    {
        taken += wants;
        assert!(
            wants <= RECORD_LEN_MAX && taken <= HANDSHAKE_LEN_MAX + 5,
            "{wants} bytes wanted, {taken} in all"
        );
        wants = server.advance(part, out)?;
    }
    Ok(wants)
}

/// A whole handshake of a client that has the key of a member, and shows `certificate`.
fn shake(certificate: Vec<u8>) -> Result<(ClientConnection, Handshake), TlsError> {
    let own = CertifiedKey::new(vec![certificate.into()], Arc::clone(&PARTIES.client.key));
    let mut config = ClientConfig::builder_with_provider(provider().into())
        .with_safe_default_protocol_versions()?
        .with_root_certificates(Arc::clone(&PARTIES.roots))
        .with_client_cert_resolver(Arc::new(SingleCertAndKey::from(own)));
    config.enable_secret_extraction = true;
    let mut client = ClientConnection::new(config.into(), ANY_NODE.try_into().expect("a name"))?;
    let mut server = Handshake::server(&PARTIES.node, Purpose::Plain)?;
    for _ in 0..2 {
        let mut up = Vec::new();
        let mut down = Vec::new();
        client.write_tls(&mut up)?;
        feed(&mut server, &up, &mut down)?;
        client.read_tls(&mut down.as_slice())?;
        client.process_new_packets()?;
    }
    Ok((client, server))
}

/// A handshake as a server. An even control byte: then what the client sends. An odd one: then changes of a member's
/// certificate, each a place and a byte to add, in a handshake that is right otherwise. Holds: memory is bounded, bytes
/// that were fixed beforehand finish no handshake, and no changed certificate is certified.
pub fn tls_handshake(data: &[u8]) -> Verdict {
    let mut input = Input::new(data);
    if input.u8().is_multiple_of(2) {
        let mut server = Handshake::server(&PARTIES.node, Purpose::Plain).expect("a server");
        let mut out = Vec::new();
        let wants = feed(&mut server, input.rest(), &mut out);
        assert!(out.len() <= HANDSHAKE_LEN_MAX && !matches!(wants, Ok(0)));
        return Verdict::of(wants.is_ok() && !out.is_empty());
    }
    let genuine = PARTIES.client.cert[0].to_vec();
    let mut shown = genuine.clone();
    while !input.is_empty() {
        let at = usize::from(input.u16()) % shown.len();
        shown[at] = shown[at].wrapping_add(input.u8());
    }
    let is_genuine = shown == genuine;
    let proof = shake(shown).and_then(|(_, server)| server.accepted());
    assert_eq!(proof.is_ok_and(|(_, proof)| proof.certified.is_ok()), is_genuine);
    Verdict::of(is_genuine)
}

/// Records behind a handshake. Each is a length of two bytes and what the record holds, with its kind and padding; it
/// is sealed here, unless the length's highest bit is set. Holds: what is read is the data of authentic records, in
/// their order, without a gap.
pub fn tls_records(data: &[u8]) -> Verdict {
    let (client, server) = shake(PARTIES.client.cert[0].to_vec()).expect("a handshake");
    let (mut sequence, ConnectionTrafficSecrets::Aes256Gcm { key, iv }) =
        client.dangerous_extract_secrets().expect("keys").tx
    else {
        panic!("another cipher than the provider's first");
    };
    let key = LessSafeKey::new(UnboundKey::new(&AES_256_GCM, key.as_ref()).expect("a key"));
    let mut input = Input::new(data);
    let mut wire = Vec::new();
    let mut sent = Vec::<u8>::new();
    while !input.is_empty() {
        let len = input.u16();
        let mut inner = input.take(usize::from(len & 0x7fff)).to_vec();
        if len < 0x8000 {
            if let Some(end) = inner.iter().rposition(|byte| *byte != 0).filter(|end| inner[*end] == 23) {
                sent.extend(&inner[..end.min(PLAIN_LEN_MAX)]);
            }
            let [high, low] = u16::try_from(inner.len() + 16).expect("15 bits").to_be_bytes();
            let mut nonce: [u8; 12] = iv.as_ref().try_into().expect("12 bytes");
            nonce[4..].iter_mut().zip(sequence.to_be_bytes()).for_each(|(byte, number)| *byte ^= number);
            sequence += 1;
            let header = [23, 3, 3, high, low];
            key.seal_in_place_append_tag(Nonce::assume_unique_for_key(nonce), Aad::from(header), &mut inner)
                .expect("sealed");
            wire.extend(header);
        }
        wire.extend(inner);
    }
    let mut read = Vec::new();
    let ended = TlsStream::new(wire.as_slice(), server.accepted().expect("records").0).read_to_end(&mut read);
    assert!(sent.starts_with(&read), "something was read that was not sent");
    Verdict::of(ended.is_ok() && !read.is_empty())
}

/// The enrolment request of a node that is not authenticated yet. Holds: what is read can be written and read again.
pub fn enrolment(data: &[u8]) -> Verdict {
    let read = |bytes: &[u8]| match pin!(enrol::read_question(bytes))
        .poll(&mut Context::from_waker(Waker::noop()))
    {
        Poll::Ready(question) => question.map(|question| serde_json::to_vec(&question).expect("JSON")),
        Poll::Pending => panic!("it waits for bytes in memory"),
    };
    let Some(written) = read(data) else { return Verdict::Refused };
    assert!(written.len() > 4000 || read(&written) == Some(written));
    Verdict::Accepted
}

/// A request to `[listen] http`. Holds: the answer is short, whatever was asked.
pub fn http_request(data: &[u8]) -> Verdict {
    let request = HttpRequest::parse(data, true).expect("a request or a refusal at the end");
    assert!(HttpRequest::parse(data, false).is_none_or(|early| early == request));
    let answer = match &request.route {
        Route::Metrics | Route::Ready | Route::Page(_) => return Verdict::Accepted,
        Route::Services(path) => &http::services(path, Some((&ClusterState::default(), NodeId(1)))),
        Route::Refused(answer) => answer,
    };
    let (head, body) = request.reply(answer);
    assert!(head.starts_with("HTTP/1.1 ") && head.len() + body.len() < 1000);
    Verdict::of(head.starts_with("HTTP/1.1 200"))
}

pub(crate) fn handshake_seeds() -> Vec<crate::seeds::Seed> {
    let hello = |versions: &[u8]| {
        // X25519, a signature algorithm, a key share.
        let known = [0, 10, 0, 4, 0, 2, 0, 29, 0, 13, 0, 4, 0, 2, 4, 3, 0, 51, 0, 38, 0, 36, 0, 29, 0, 32];
        let extensions = [&known[..], &[9; 32], versions].concat();
        let hello =
            [&[3, 3][..], &[7; 32], &[0, 0, 2, 0x13, 1, 1, 0, 0, extensions.len() as u8], &extensions]
                .concat();
        let len = hello.len() as u8;
        [&[0, 22, 3, 1, 0, len + 4, 1, 0, 0, len][..], &hello].concat()
    };
    vec![
        ("client-hello", hello(&[0, 43, 0, 3, 2, 3, 4])),
        ("certificate", vec![1]),
        ("refused-changed-certificate", vec![1, 40, 0, 1]),
        ("refused-tls-1.2", hello(&[])),
        ("refused-plain-text", b"\0GET / HTTP/1.1".to_vec()),
    ]
}

pub(crate) fn record_seeds() -> Vec<crate::seeds::Seed> {
    let records =
        |all: &[&[u8]]| all.iter().flat_map(|inner| [&[inner.len() as u8, 0][..], inner].concat()).collect();
    vec![
        ("data", records(&[b"one\x17", b"\x17", b"two\x17\0\0\0"])),
        ("end", records(&[b"one\x17", &[1, 0, 21], b"two\x17"])),
        ("key-update-in-two", records(&[b"one\x17", &[24, 0, 22], &[0, 1, 1, 22]])),
        ("refused-ticket", records(&[&[4, 0, 0, 1, 0, 22]])),
        ("refused-alert", records(&[b"one\x17", &[2, 40, 21]])),
    ]
}

pub(crate) fn enrolment_seeds() -> Vec<crate::seeds::Seed> {
    let join = r#"{"Join":{"node":4,"secret":77,"store":5,"addrs":{"control":"a:1","peer":"a:2","nbd":""}}}"#;
    vec![
        ("join", format!("{join}\n").into_bytes()),
        (
            "mirror",
            b"{\"Mirror\":{\"mirror\":9,\"release\":{\"version\":\"1\",\"oldest\":1,\"newest\":1}}}\n"
                .to_vec(),
        ),
        ("members", b"\"Members\"\n".to_vec()),
        ("refused-other", b"{\"Leave\":1}\n".to_vec()),
    ]
}

pub(crate) fn http_seeds() -> Vec<crate::seeds::Seed> {
    vec![
        ("services", b"GET /services?all HTTP/1.1\r\nHost: n1\r\n\r\n".to_vec()),
        ("metrics", b"GET /metrics HTTP/1.1\r\n\r\n".to_vec()),
        ("history", b"HEAD /page/history/ab?x HTTP/1.1\r\n\r\n".to_vec()),
        ("refused-unknown", b"HEAD /services/db/here HTTP/1.0\r\n\r\n".to_vec()),
        ("refused-post", b"POST /services HTTP/1.1\r\n\r\n".to_vec()),
    ]
}
