//! The rules for blank and retired volumes, and for the jobs of clones.

use blkrepl_snapshots::PointId;

use crate::command::ClusterOp;
use crate::fixture::{Cluster, VOL, member};
use crate::level::Level;
use crate::state::fill::{CopyJob, Fill};
use crate::state::life::LifeOp;

fn filling(job: Option<Box<CopyJob>>) -> Cluster {
    let mut c = Cluster::pair();
    c.must(ClusterOp::RaiseLevel(Level::FLEET));
    c.must(ClusterOp::Life(VOL, LifeOp::Blank));
    let fill = Some(Fill { job, ..Fill::new(PointId(1), String::new()) });
    c.must(ClusterOp::SetFill { volume: VOL, unfinished: None, fill });
    c
}

#[test]
fn only_the_primary_advances_a_job_and_only_with_one_snapshot() {
    assert!(!filling(None).vol().life.blank);
    let mut c = filling(Some(Box::default()));
    let copy = |node, id| {
        ClusterOp::Life(
            VOL,
            LifeOp::Copy(member(node, 1), CopyJob { point: Some(PointId(id)), ..CopyJob::default() }),
        )
    };
    c.refused(copy(2, 7));
    assert!(c.vol().life.blank);
    c.must(copy(1, 7));
    assert!(!c.vol().life.blank, "its source is not blank");
    c.refused(copy(1, 8));
    c.must(ClusterOp::Life(VOL, LifeOp::StopCopy));
    let late =
        ClusterOp::Attach { volume: VOL, client: "n1".into(), by: member(1, 1), tenure: None, writes: false };
    assert!(c.refused(late).contains("was to be deleted"));
    c.refused(copy(1, 7));
    assert!(c.refused(ClusterOp::Life(VOL, LifeOp::Retire)).contains("not finished"));
}
