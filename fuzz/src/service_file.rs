//! `service.toml`, which an operator writes.

use blkrepl_ctl::service::file::parse;
use blkrepl_engine::control::service::ServiceOp;
use blkrepl_engine::control::{ClusterOp, codec};

use crate::Verdict;

/// The bytes of a service's description. Holds: every node reads from the log what was accepted here.
pub fn service_file(data: &[u8]) -> Verdict {
    let Ok(spec) = parse(data) else { return Verdict::Refused };
    let op = ClusterOp::Service(ServiceOp::Update { name: "db".into(), spec: Box::new(spec) });
    assert_eq!(codec::decode(&codec::encode(&op).expect("a short command")), Ok(op));
    Verdict::Accepted
}
