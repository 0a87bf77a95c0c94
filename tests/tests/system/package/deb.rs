//! What `ctl/dist/package` makes and refuses, and what lintian says of the package.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use blkrepl_tests::binary::{blkrepl, workspace};
use blkrepl_tests::cluster::scratch_dir;
use blkrepl_tests::mapped::dist;
use blkrepl_tests::proc::{missing, run, run_ok};
use blkrepl_tests::report::skipped;

use super::LIMIT;

const TOOLS: [&str; 2] = ["dpkg-deb", "dpkg-shlibdeps"];

/// Each file below `from` is in the package under its name, and unchanged.
fn is_packed(from: &Path, ends: &[&str], root: &Path, dir: &str) -> Result<()> {
    for entry in fs::read_dir(from).into_iter().flatten() {
        let name = entry?.file_name().to_string_lossy().into_owned();
        if from.join(&name).is_file() && ends.iter().any(|end| name.ends_with(end)) {
            let packed = fs::read(root.join(dir).join(&name)).with_context(|| format!("{name} in {dir}"))?;
            ensure!(packed == fs::read(from.join(&name))?, "{name} was changed");
        }
    }
    Ok(())
}

#[test]
fn the_package_is_whole_and_lintian_is_quiet() -> Result<()> {
    if let Some(reason) = missing(&TOOLS).or_else(|| missing(&["lintian"])) {
        skipped("package", &reason);
        return Ok(());
    }
    let scratch = scratch_dir()?;
    let package = dist::package(blkrepl()?, scratch.path())?;
    let root = scratch.path().join("root");
    run(Command::new("dpkg-deb").arg("--extract").arg(&package).arg(&root), LIMIT)?.ok()?;
    let from = workspace().join("ctl/dist");
    is_packed(&from, &[".service", ".timer"], &root, "lib/systemd/system")?;
    is_packed(&from, &[".rules"], &root, "lib/udev/rules.d")?;
    is_packed(&from, &[".example"], &root, "etc/blkrepl")?;
    is_packed(&from.join("ocf"), &["volume"], &root, "usr/lib/ocf/resource.d/blkrepl")?;
    is_packed(&from.join("monitoring"), &[""], &root, "usr/share/blkrepl")?;
    for file in [
        "lib/systemd/system/blkrepl.service",
        "lib/systemd/system/pacemaker.service.d/blkrepl.conf",
        "etc/libvirt/hooks/qemu.d/blkrepl",
        "usr/share/man/man8/blkrepl-volume-create.8.gz",
        "usr/share/bash-completion/completions/blkrepl",
        "usr/share/zsh/vendor-completions/_blkrepl",
        "usr/share/fish/vendor_completions.d/blkrepl.fish",
        "usr/share/doc/blkrepl/docs/how-to/install.md",
    ] {
        ensure!(fs::metadata(root.join(file)).is_ok_and(|found| found.len() > 0), "it lacks {file}");
    }
    let both = [package.with_file_name("blkrepl-proxmox.deb").canonicalize()?, package];
    let said = run(Command::new("lintian").args(["--fail-on", "error,warning"]).args(both), LIMIT)?;
    ensure!(said.code() == 0, "{}", said.text());
    Ok(())
}

#[test]
fn wrong_input_is_refused_and_leaves_nothing() -> Result<()> {
    if let Some(reason) = missing(&TOOLS) {
        skipped("package", &reason);
        return Ok(());
    }
    let scratch = scratch_dir()?;
    let script = workspace().join("ctl/dist/package");
    for (args, code, words) in [
        (&["--programme"][..], 2, "unknown option --programme"),
        (&["--program"], 2, "needs a value"),
        (&["--program", "/bin/true", "--version", "one two"], 2, "is no version"),
        (&["--program", "nowhere"], 1, "there is no file nowhere"),
        (&["--program", "/bin/true"], 1, "is no blkrepl"),
    ] {
        let said = run(Command::new(&script).arg("--out").arg(scratch.path()).args(args), LIMIT)?;
        ensure!(said.code() == code && said.stderr.contains(words), "{args:?}: {}", said.text());
    }
    let left = run_ok("ls", &["-A".as_ref(), scratch.path()], LIMIT)?.stdout;
    ensure!(left.is_empty(), "left behind: {left}");
    Ok(())
}
