//! Kubernetes in a guest: the image as it is shipped, pods on a real device, and a pool in LVM.

use anyhow::{Context, Result};
use blkrepl_tests::binary::workspace;
use blkrepl_tests::kubernetes::{self, LIMIT, claim, make_images, pod};
use blkrepl_tests::proc::which;
use blkrepl_tests::report::skipped;
use blkrepl_tests::vm::{self, DiskKind, Vm, VmOptions, Way};
use serde_json::json;

const PROGRAMS: &str = "etcd kube-apiserver kube-controller-manager kube-scheduler kubelet kubectl helm containerd \
                        containerd-shim-runc-v2 ctr runc loopback static";

#[test]
fn a_pod_on_a_real_device_outlives_an_upgrade_and_grows() -> Result<()> {
    run(Way::Nbd)
}

#[test]
fn a_pod_does_the_same_via_ublk() -> Result<()> {
    run(Way::NewestUblk)
}

fn run(way: Way) -> Result<()> {
    if let Some(reason) = kubernetes::unavailable().or_else(|| vm::unavailable(way.kind())) {
        skipped(&way.name("kubernetes_guest"), &reason);
        return Ok(());
    }
    let disks = vec![(512 << 20, DiskKind::File)];
    let mut vm = Vm::new(VmOptions { memory_mib: 4096, disks, ..way.options()? })?;
    make_images(crate::DRIVER.as_ref(), &vm.share().join("images.tar"))?;
    for program in PROGRAMS.split(' ') {
        std::fs::copy(which(program).context(program)?, vm.share().join("bin").join(program))?;
    }
    let mut copy = std::process::Command::new("cp");
    copy.current_dir(workspace()).args(["-R", "ctl/dist/chart", "tests/kubernetes"]).arg(vm.share());
    blkrepl_tests::proc::run(&mut copy, LIMIT)?.ok()?;
    let writes = "for n in {1..2000}; do echo $n >>/data/rows; sync /data/rows; sleep 1; done";
    for (kind, mut object) in
        [("PersistentVolumeClaim", claim("a", &json!({}))), ("Pod", pod("a", "m1", "a", writes))]
    {
        object["apiVersion"] = json!("v1");
        object["kind"] = json!(kind);
        std::fs::write(vm.share().join(format!("{kind}.json")), object.to_string())?;
    }
    vm.boot()?;
    // The machine of ublk is emulated.
    let limit = LIMIT * if matches!(way, Way::Nbd) { 5 } else { 10 };
    vm.run_script(&format!("disk={}", vm.device(0)), include_str!("guest.sh"), limit).map(drop)
}
