//! Nomad as a second client of the CSI services.

use blkrepl_tests::kubernetes::LIMIT;
use blkrepl_tests::proc::run;

use crate::plugin::{on_host, with_plugin};

#[test]
fn nomad_creates_grows_snapshots_and_deletes() {
    with_plugin("csi_nomad", &["nomad", "jq"], |fleet, _| {
        let script =
            format!("BLKREPL={}\n{}", blkrepl_tests::binary::blkrepl()?.display(), include_str!("nomad.sh"));
        run(&mut on_host(fleet, &script), LIMIT)?.ok().map(drop)
    });
}
