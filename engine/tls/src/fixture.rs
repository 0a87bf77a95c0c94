//! A certificate authority and handshakes in memory, for the tests of this crate and of the reactor.

#![allow(missing_docs, clippy::unwrap_used, clippy::new_without_default, reason = "only tests use it")]

use std::time::SystemTime;

use blkrepl_core::types::NodeId;

use super::*;

pub struct Cluster(pub Authority);

impl Cluster {
    pub fn new() -> Self {
        Self(Authority::new(Key::new().unwrap()).unwrap())
    }

    pub fn identity(&self, to: Subject<'_>, key: &Key, end: Option<SystemTime>) -> Identity {
        Identity::new(self.0.certificate(), &self.0.issue(to, key, end).unwrap(), key).unwrap()
    }

    pub fn node(&self, id: u64, key: &Key) -> Identity {
        let hosts = ["192.0.2.1".into(), "no host".into()];
        self.identity(Subject::Node { id: NodeId(id), name: "n", hosts: &hosts }, key, None)
    }

    /// Runs a handshake in memory, and returns the record layers of the client and of the server.
    pub fn pair(&self, client: Purpose, server: Purpose) -> (Records, Records) {
        let identity = self.node(1, &key());
        let expect = Expect::Host(ANY_NODE);
        let client = Handshake::client(&identity, client, expect).unwrap();
        let (client, server) = shake(client, Handshake::server(&identity, server).unwrap());
        (client.connected(expect).unwrap(), server.accepted().unwrap().0)
    }
}

pub fn key() -> Key {
    Key::new().unwrap()
}

/// Passes `bytes` to a handshake in the portions that it asks for, while enough are left. Returns how many bytes it
/// wants next.
pub fn feed(
    end: &mut Handshake,
    mut wants: usize,
    bytes: &mut Vec<u8>,
    out: &mut Vec<u8>,
) -> Result<usize, TlsError> {
    while wants > 0 && bytes.len() >= wants {
        let part: Vec<u8> = bytes.drain(..wants).collect();
        wants = end.advance(&part, out)?;
    }
    Ok(wants)
}

pub fn shake(mut client: Handshake, mut server: Handshake) -> (Handshake, Handshake) {
    let mut up = Vec::new();
    let mut down = Vec::new();
    let mut wants = (client.advance(&[], &mut up).unwrap(), server.advance(&[], &mut down).unwrap());
    for _ in 0..2 {
        wants.1 = feed(&mut server, wants.1, &mut up, &mut down).unwrap();
        wants.0 = feed(&mut client, wants.0, &mut down, &mut up).unwrap();
    }
    assert_eq!((wants, up.len(), down.len()), ((0, 0), 0, 0), "no ticket follows");
    (client, server)
}
