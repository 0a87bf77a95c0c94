//! What each command does with each state of the grants.

use super::*;
use crate::command::ClusterOp;
use crate::fixture::{Cluster, VOL, member};

pub(super) fn cluster() -> Cluster {
    let mut c = Cluster::pair();
    c.must(ClusterOp::RaiseLevel(Level::NEWEST));
    c
}

fn op(line: &str) -> ClusterOp {
    let op = match line.split(' ').collect::<Vec<_>>()[..] {
        ["to", to, ref from @ ..] => {
            GrantOp::Give { to: to.into(), from: from.last().map(|it| (*it).into()) }
        }
        ["also", host] => GrantOp::Also(host.into()),
        ["read", host] => GrantOp::Read(host.into()),
        ["release", host] => GrantOp::Release(host.into()),
        ["lapse", host, pair] => {
            GrantOp::Lapse { host: host.into(), pair: pair.parse().unwrap(), by: member(1, 1) }
        }
        ["attach", host] => {
            let client = host.into();
            let by = member(1, 1);
            return ClusterOp::Attach { volume: VOL, client, by, tenure: None, writes: true };
        }
        ["share"] => return ClusterOp::Share { volume: VOL, shared: true },
        ["remove", "n3"] => return ClusterOp::RemoveNode { node: member(3, 1).node },
        ["off"] => GrantOp::Off,
        _ => panic!("{line}"),
    };
    ClusterOp::Grant { volume: VOL, op }
}

#[test]
fn r37_a_grant_moves_only_from_its_holder_and_locks_every_other_host_out() {
    let mut c = cluster();
    for (line, expected) in [
        ("attach n1", Ok("")),
        ("release n1", Err("not locked out")),
        ("to n2", Err("attached by n1; to take it away, use --from n1")),
        ("to web from n1", Err("client add")),
        ("to n2 from n1", Ok("granted to n2")),
        ("to n2 from n1", Ok("granted to n2")),
        ("to n2 from n3", Err("leave --from out")),
        ("to n3 from n1", Err("--from n2")),
        ("attach n1", Err("n1 may not write")),
        ("attach n2", Ok("granted to n2")),
        ("share", Err("--off")),
        ("release web", Err("is no client")),
        ("read n1", Err("no host may write")),
        ("also n2", Err("a second host")),
        ("also n1", Ok("granted to n2 and n1")),
        ("also n1", Ok("granted to n2 and n1")),
        ("also n3", Err("--release")),
        ("to n3 from n2", Err("--release")),
        ("attach n3", Err("n3 may not write")),
        ("off", Err("--release")),
        ("lapse n1 4", Ok("granted to n2")),
        ("also n1", Ok("granted to n2 and n1")),
        ("lapse n1 4", Err("has ended")),
        ("to n1 from n2", Ok("granted to n1")),
        ("release n1", Ok("granted to no host")),
        ("attach n1", Err("granted to no host")),
        ("also n1", Err("--to")),
        ("read n3", Ok("granted read-only to n3")),
        ("read ::1", Ok("granted read-only to ::1, n3")),
        ("to ::1", Err("--release")),
        ("remove n3", Ok("granted read-only to ::1")),
        ("to ::1", Ok("granted to ::1")),
        ("off", Ok("")),
        ("share", Ok("")),
        ("to n1", Err("--sharing exclusive")),
    ] {
        match expected {
            Ok(words) => {
                c.must(op(line));
                assert_eq!(c.vol().grants.as_ref().map(Grants::words).unwrap_or_default(), words, "{line}");
            }
            Err(words) => {
                let why = c.refused(op(line));
                assert!(why.contains(words), "{line}: {why}");
            }
        }
    }
}
