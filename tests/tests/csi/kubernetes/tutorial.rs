//! Types the commands of docs/tutorial/kubernetes.md, and compares their output with the page.

use anyhow::{Result, ensure};
use blkrepl_tests::binary::workspace;
use blkrepl_tests::kubernetes::Kubernetes;

pub(super) fn runs(cluster: &mut Kubernetes) -> Result<()> {
    let page = std::fs::read_to_string(workspace().join("docs/tutorial/kubernetes.md"))?;
    let mut said = String::new();
    let mut off = String::new();
    let mut compared = 0;
    for part in page.split("```") {
        if let Some(commands) = part.strip_prefix("sh\n") {
            // The harness has built and imported the image in the same way.
            if !commands.contains("ctl/dist/image") {
                said = cluster.sh(commands)?;
            }
        } else if let Some(shown) = part.strip_prefix("text\n") {
            ensure!(said.contains(shown.trim()), "the page shows {shown}, and the output is {said}");
            compared += 1;
        } else if part.contains("Cut the power") {
            off = cluster.machine_of("shop-0")?;
            cluster.kill(&off)?;
            cluster.until("the new pod", || Ok(cluster.machine_of("shop-0")? != off))?;
        } else if part.contains("Turn the machine on") {
            cluster.boot(&off).and_then(|()| cluster.until_whole())?;
        }
    }
    ensure!(compared >= 2 && !off.is_empty(), "the page has changed its form");
    cluster.until("the end of the volume", || Ok(super::volumes(cluster)? == 0))
}
