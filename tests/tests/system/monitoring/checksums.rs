//! What `/metrics` says of a disk that returns a wrong block.

use std::fs::File;
use std::os::unix::fs::FileExt;

use blkrepl_tests::{Cluster, ClusterOptions, scenario};

use super::metrics::expect;
use super::{calm, must, start_with_http};

#[test]
fn the_metrics_count_the_wrong_blocks_of_each_disk() {
    let options = ClusterOptions { neighbours: false, ..calm() };
    scenario(
        "monitoring_checksums",
        || Cluster::prepare(options),
        |cluster| {
            let nodes = start_with_http(cluster)?;
            expect(nodes[1], &[("checksum_covered_ratio", "volume=vol0", None)])?;
            must(cluster, "n1", "volume set vol0 --checksums on")?;
            for node in &nodes[..2] {
                expect(*node, &[("checksum_covered_ratio", "volume=vol0", Some(1))])?;
            }
            let file = File::options().write(true).open(cluster.node("n2")?.data()?)?;
            file.write_all_at(b"rot", 8192).and_then(|()| file.sync_all())?;
            must(cluster, "n1", "volume verify vol0 --restart")?;
            for (node, wrong) in nodes.iter().zip([0, 1]) {
                let counts = [
                    ("checksum_damaged_blocks_total", "volume=vol0", Some(wrong)),
                    ("checksum_healed_blocks_total", "volume=vol0", Some(wrong)),
                    ("checksum_bad_blocks", "volume=vol0", Some(0)),
                ];
                expect(*node, &counts)?;
            }
            Ok(())
        },
    );
}
