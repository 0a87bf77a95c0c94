//! Where the `blkrepl` under test is: the one that cargo built with the test, which only `quick` has; else the one that
//! `BLKREPL_BIN` names, as `tests/run` does; else an optimised build of this workspace, brought up to date once per
//! process.

use std::ffi::OsStr;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail};

use crate::proc;

/// Longest time that a build from nothing may take.
const BUILD_LIMIT: Duration = Duration::from_secs(2400);

/// The workspace's top directory.
#[must_use]
pub fn workspace() -> &'static Path {
    Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/.."))
}

/// The target directory that this very executable was built into.
///
/// # Errors
/// If the executable does not lie in one.
pub fn target_dir() -> Result<PathBuf> {
    let exe = std::env::current_exe().context("find the test executable")?;
    let depth = match exe.parent().and_then(Path::file_name).and_then(OsStr::to_str) {
        // target/PROFILE/build/PACKAGE/HASH/out/NAME
        Some("out") => 6,
        Some("examples") => 3,
        _ => 2,
    };
    exe.ancestors()
        .nth(depth)
        .map(Path::to_path_buf)
        .ok_or_else(|| anyhow!("{} has no target directory", exe.display()))
}

/// The binary under test.
///
/// # Errors
/// If `BLKREPL_BIN` names no file, or the build fails.
pub fn blkrepl() -> Result<&'static Path> {
    static FOUND: OnceLock<Result<PathBuf, String>> = OnceLock::new();
    match FOUND.get_or_init(|| find().map_err(|e| format!("{e:#}"))) {
        Ok(path) => Ok(path),
        Err(reason) => bail!("no blkrepl binary: {reason}"),
    }
}

fn find() -> Result<PathBuf> {
    if let Some(path) = std::env::var_os("CARGO_BIN_EXE_blkrepl") {
        return Ok(path.into());
    }
    if let Some(path) = std::env::var_os("BLKREPL_BIN") {
        let path = PathBuf::from(path);
        if !path.is_file() {
            bail!("BLKREPL_BIN names {}, which is no file; build it or unset the variable", path.display());
        }
        return path.canonicalize().context("resolve BLKREPL_BIN");
    }
    optimised("blkrepl", "blkrepl")
}

/// Builds a program of a package: with the profile `dist` if this executable has it, else with `release`.
///
/// # Errors
/// If the build fails.
pub fn optimised(package: &str, program: &str) -> Result<PathBuf> {
    let target = target_dir()?;
    let profile = if own_profile()? == "dist" { "dist" } else { "release" };
    let mut build = in_workspace("cargo")?;
    build.args(["build", "--profile", profile, "--package", package, "--bin", program]);
    proc::run(&mut build, BUILD_LIMIT)?.ok()?;
    Ok(target.join(profile).join(program))
}

/// A command of cargo that builds, with the profile of this very executable, so that nothing is built twice.
///
/// # Errors
/// As [`target_dir`].
pub fn cargo(command: &str) -> Result<Command> {
    let mut cargo = in_workspace("cargo")?;
    cargo.args([command, "--locked", "--profile", &own_profile()?]);
    Ok(cargo)
}

/// The directory of the profile that this very executable was built with, such as `target/gate`.
///
/// # Errors
/// As [`target_dir`].
pub fn profile_dir() -> Result<PathBuf> {
    let target = target_dir()?;
    let exe = std::env::current_exe()?;
    Ok(target.join(exe.strip_prefix(&target)?.iter().next().context("no profile")?))
}

fn own_profile() -> Result<String> {
    let dir = profile_dir()?;
    let name = dir.file_name().and_then(OsStr::to_str).context("no profile")?;
    Ok(if name == "debug" { "dev" } else { name }.into())
}

/// A command in the workspace's top directory that runs cargo, or is cargo.
///
/// # Errors
/// As [`target_dir`].
pub fn in_workspace(program: impl AsRef<OsStr>) -> Result<Command> {
    let mut command = Command::new(program);
    command.current_dir(workspace()).env("CARGO_TARGET_DIR", target_dir()?);
    // What cargo tells a test about its package. Build scripts watch some of it, and would have all built again.
    let is_of_package =
        |name: &str| ["CARGO_PKG_", "CARGO_MANIFEST_", "OUT_DIR"].iter().any(|of| name.starts_with(of));
    for (name, _) in std::env::vars_os().filter(|(name, _)| is_of_package(&name.to_string_lossy())) {
        command.env_remove(name);
    }
    Ok(command)
}

/// A file that is made of `source` by a shell script, which gets the two as `$0` and `$1`. It is kept below the target
/// directory: many tests need the same one.
///
/// # Errors
/// If the script fails.
pub fn derived(source: &Path, script: &str) -> Result<PathBuf> {
    let found = fs::metadata(source).with_context(|| format!("look at {}", source.display()))?;
    let name = source.file_name().unwrap_or_default().display();
    let dir = target_dir()?.join("derived");
    let made = dir.join(format!("{name}-{}-{}.{}", found.len(), found.mtime(), found.mtime_nsec()));
    if !made.exists() {
        fs::create_dir_all(&dir)?;
        let own = tempfile::tempdir_in(&dir)?;
        let unfinished = own.path().join("file");
        proc::run(Command::new("sh").args(["-c", script]).arg(source).arg(&unfinished), BUILD_LIMIT)?.ok()?;
        fs::rename(unfinished, &made)?;
    }
    Ok(made)
}
