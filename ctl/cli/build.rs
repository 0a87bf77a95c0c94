//! Records the commit that the program is built from. For sources without git, `BLKREPL_COMMIT` names the commit.

use std::path::Path;
use std::process::Command;

fn git(args: &[&str]) -> Option<String> {
    // A source archive may be unpacked inside another project's repository.
    let output = Path::new("../../.git").exists().then(|| Command::new("git").args(args).output().ok())??;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

fn commit_by_git() -> Option<String> {
    let branch = git(&["rev-parse", "--symbolic-full-name", "HEAD"])?;
    // A packed branch has no ref file until its next commit, so the reflog of HEAD is watched too.
    for name in ["HEAD", "logs/HEAD", &branch] {
        let file = git(&["rev-parse", "--git-path", name])?;
        if Path::new(&file).exists() {
            println!("cargo::rerun-if-changed={file}");
        }
    }
    git(&["rev-parse", "--short=7", "HEAD"])
}

fn main() {
    println!("cargo::rerun-if-env-changed=BLKREPL_COMMIT");
    // A build for tests names no commit: each commit would have the program and its tests built again.
    let is_for_tests = std::env::var_os("CARGO_CFG_DEBUG_ASSERTIONS").is_some();
    let by_git = || if is_for_tests { None } else { commit_by_git() };
    let commit = std::env::var("BLKREPL_COMMIT").ok().or_else(by_git);
    println!("cargo::rustc-env=BUILT_FROM={}", commit.as_deref().unwrap_or("unknown"));
}
