//! Every command in README.md is run, as it stands there but for its paths: the example directory
//! becomes the test cluster's, mount points become scratch directories. A command that this file does
//! not know fails the test, so that none is added unchecked.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use blkrepl_tests::binary::{blkrepl, in_workspace, target_dir, workspace};
use blkrepl_tests::cluster::{FAILOVER_LIMIT, SYNC_LIMIT};
use blkrepl_tests::proc::{Proc, is_root, missing, run};
use blkrepl_tests::report::{human, measured, skipped_part, step};
use blkrepl_tests::wait::wait_until;
use blkrepl_tests::{Cluster, ClusterOptions, with_cluster};
use rustix::process::Signal;

/// The example directory of the README.
const EXAMPLE_DIR: &str = "/tmp/blk";
/// The example mount point.
const EXAMPLE_MOUNT: &str = "/mnt/vol";
/// Where the README finds the binary.
const EXAMPLE_BINARY: &str = "target/release/blkrepl";
/// Where the README finds the package, below the target directory.
const PACKAGE: &str = "debian/blkrepl.deb";
const LIMIT: Duration = Duration::from_secs(120);
/// A first build on a busy machine.
const BUILD_LIMIT: Duration = Duration::from_secs(3600);

/// The commands in the fenced shell blocks of a document, continuation lines joined.
fn commands(text: &str) -> Vec<String> {
    let mut found = Vec::new();
    let mut inside = false;
    let mut pending = String::new();
    for line in text.lines() {
        if let Some(info) = line.strip_prefix("```") {
            inside = !inside && ["sh", "bash", "console", "shell"].contains(&info.trim());
            continue;
        }
        let code = line.strip_prefix("$ ").unwrap_or(line).trim();
        if !inside || code.is_empty() || code.starts_with('#') {
            continue;
        }
        if let Some(head) = code.strip_suffix('\\') {
            pending.push_str(head);
            continue;
        }
        found.push(std::mem::take(&mut pending) + code);
    }
    found
}

#[test]
fn commands_are_found_in_shell_blocks_only() {
    let text = "```text\nno\n```\n```sh\n# comment\n$ one \\\n  two\nthree\n```\nno\n```sh\nfour\n```\n";
    assert_eq!(commands(text), ["one two", "three", "four"]);
}

fn readme() -> Result<Vec<String>> {
    let path = workspace().join("README.md");
    let text = fs::read_to_string(&path).with_context(|| format!("read {}", path.display()))?;
    let found = commands(&text);
    ensure!(found.len() >= 5, "README.md has only {} commands", found.len());
    Ok(found)
}

/// What a command needs to be run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    /// Builds the program.
    Build,
    /// Builds the profile `dist`, and makes the package.
    Package,
    /// Installs the package: only in a machine, by `guest::package`.
    Install,
    /// Runs tests that `tests/run` runs, too.
    CargoTest,
    /// Is what runs this test.
    TestsRun,
    /// Is how the test cluster was started.
    Dev,
    /// A client or an operator command that ends by itself.
    Plain,
    /// Stays in the foreground until it is unmounted.
    Nbdfuse,
    /// Needs the kernel's nbd module.
    NbdClient,
    /// Needs it, too, and stays in the foreground until it is ended.
    Map,
}

fn kind(command: &str) -> Option<Kind> {
    let starts = |prefix: &str| command.starts_with(prefix);
    if starts("cargo run -- demo") || starts("cargo build --release") {
        Some(Kind::Build)
    } else if starts("ctl/dist/package") {
        Some(Kind::Package)
    } else if command == format!("dpkg -i target/{PACKAGE}") {
        Some(Kind::Install)
    } else if command == "cargo test" {
        Some(Kind::CargoTest)
    } else if starts("tests/run") {
        Some(Kind::TestsRun)
    } else if starts(&format!("{EXAMPLE_BINARY} dev ")) {
        Some(Kind::Dev)
    } else if starts(&format!("{EXAMPLE_BINARY} --admin "))
        || starts(&format!("{EXAMPLE_BINARY} bench "))
        || ["nbdinfo ", "nbdcopy ", "qemu-"].iter().any(|p| starts(p))
    {
        Some(Kind::Plain)
    } else if starts(&format!("mkdir -p {EXAMPLE_MOUNT} && nbdfuse ")) {
        Some(Kind::Nbdfuse)
    } else if starts("nbd-client ") {
        Some(Kind::NbdClient)
    } else if starts(&format!("{EXAMPLE_BINARY} map ")) {
        Some(Kind::Map)
    } else {
        None
    }
}

#[test]
fn every_command_of_the_readme_is_known_here() -> Result<()> {
    let unknown: Vec<String> = readme()?.into_iter().filter(|command| kind(command).is_none()).collect();
    ensure!(
        unknown.is_empty(),
        "README.md has commands that tests/tests/system/readme.rs does not run: {unknown:#?}"
    );
    Ok(())
}

/// Runs a command in the top directory. The demo must say that it has passed.
fn run_alone(command: &str) -> Result<()> {
    let started = Instant::now();
    let mut shell = in_workspace("sh")?;
    shell.args(["-c", command]).env("DPKG_DEB_COMPRESSOR_LEVEL", "1");
    let done = run(&mut shell, BUILD_LIMIT)?.ok()?;
    measured("readme", &format!("`{command}` took {}", human(started.elapsed())));
    ensure!(!command.ends_with(" demo") || done.stdout.contains("everything held"), "{}", done.text());
    Ok(())
}

fn run_all(wanted: Kind) -> Result<()> {
    let commands = Vec::from_iter(readme()?.into_iter().filter(|command| kind(command) == Some(wanted)));
    ensure!(!commands.is_empty(), "README.md has no command of the kind {wanted:?}");
    commands.iter().try_for_each(|command| run_alone(command))
}

#[test]
fn the_demo_is_built_and_runs() -> Result<()> {
    run_all(Kind::Build)?;
    // Earlier versions of the README began with this command.
    run_alone("cargo run --release -- demo")
}

#[test]
fn the_package_is_built() -> Result<()> {
    run_all(Kind::Package)?;
    ensure!(target_dir()?.join(PACKAGE).is_file(), "nothing has made {PACKAGE}");
    Ok(())
}

/// With the program under test, since each build of the README takes minutes.
#[test]
fn commands_that_need_no_cluster_run() -> Result<()> {
    let program = blkrepl()?.display();
    readme()?.iter().try_for_each(|command| match (kind(command), command.strip_prefix("cargo run --")) {
        (_, Some(words)) => run_alone(&format!("'{program}'{words}")),
        (Some(Kind::Package), _) => run_alone(&format!("{command} --program '{program}'")),
        (Some(Kind::TestsRun), _) => check_tests_run(command),
        _ => Ok(()),
    })
}

/// It cannot run itself; `runner` tries it with a stand-in for cargo.
fn check_tests_run(command: &str) -> Result<()> {
    let script = workspace().join("tests/run");
    let mode = fs::metadata(&script)?.permissions().mode();
    ensure!(mode & 0o111 == 0o111, "tests/run is not executable");
    run(&mut shell(&format!("{command} --help")), LIMIT)?.ok().map(drop)
}

#[test]
fn commands_against_a_cluster_run() {
    with_cluster("readme", ClusterOptions::dev(1 << 30), |cluster| {
        // The README says "n1 here".
        if cluster.wait_primary(FAILOVER_LIMIT)? != "n1" {
            cluster.cli("n1", &["move", "vol0", "--to", "n1"])?.ok()?;
        }
        for command in readme()? {
            let Some(kind) = kind(&command) else { bail!("unknown command {command}") };
            step("readme", &command);
            let ready = command
                .replace(EXAMPLE_DIR, &cluster.dir().display().to_string())
                .replace(EXAMPLE_BINARY, &blkrepl()?.display().to_string());
            match kind {
                Kind::Build | Kind::Package | Kind::Install | Kind::CargoTest | Kind::TestsRun => {}
                Kind::Dev => check_dev(cluster, &command)?,
                Kind::Plain => run_plain(&ready)?,
                Kind::Nbdfuse => run_nbdfuse(cluster.dir(), &ready)?,
                Kind::NbdClient => run_nbd_client(&ready)?,
                Kind::Map => run_map(cluster.dir(), &ready)?,
            }
            cluster.wait_in_sync(SYNC_LIMIT)?;
        }
        Ok(())
    });
}

/// The test cluster was started by the same command; only its directory differs.
fn check_dev(cluster: &Cluster, command: &str) -> Result<()> {
    let words: Vec<&str> = command.split_whitespace().skip(2).collect();
    let expected = ["--dir", EXAMPLE_DIR, "--size", "1GiB", "--volume", "vol0"];
    ensure!(words == expected, "the README starts {words:?}; the test starts {expected:?}");
    ensure!(cluster.volume() == "vol0" && cluster.size() == 1 << 30, "the test cluster is another one");
    Ok(())
}

fn shell(command: &str) -> Command {
    let mut shell = Command::new("sh");
    shell.arg("-c").arg(command).current_dir(workspace());
    shell
}

fn program(command: &str) -> &str {
    command.split(' ').next().unwrap_or_default()
}

fn run_plain(command: &str) -> Result<()> {
    let program = program(command);
    if !program.contains('/')
        && let Some(reason) = missing(&[program])
    {
        skipped_part("readme", &reason);
        return Ok(());
    }
    let done = run(&mut shell(command), LIMIT)?.ok()?;
    ensure!(!done.stdout.trim().is_empty() || command.contains("nbdcopy"), "`{command}` says nothing");
    Ok(())
}

fn run_nbdfuse(scratch: &Path, command: &str) -> Result<()> {
    let no_fuse = || (!Path::new("/dev/fuse").exists()).then(|| "/dev/fuse does not exist".to_owned());
    let no_root = || (!is_root()).then(|| "unmounting needs root".to_owned());
    if let Some(reason) = missing(&["nbdfuse", "umount"]).or_else(no_fuse).or_else(no_root) {
        skipped_part("readme", &reason);
        return Ok(());
    }
    // The command makes it: without a directory of its own the file system would hide another one.
    let at: PathBuf = scratch.join("mount");
    let command = command.replace(EXAMPLE_MOUNT, &at.display().to_string());
    let mut fuse = Proc::spawn(
        "nbdfuse",
        &mut shell(&command.replace("&& ", "&& exec ")),
        &scratch.join("nbdfuse.log"),
    )?;
    let shown = wait_until("the file that nbdfuse shows", LIMIT, || {
        fs::metadata(at.join("nbd")).is_ok_and(|meta| meta.len() == 1 << 30)
    });
    let unmounted = run(Command::new("umount").arg(&at), LIMIT)?;
    if fuse.wait(Duration::from_secs(10)).is_err() {
        fuse.end(Signal::TERM, LIMIT)?;
    }
    shown.with_context(|| format!("nbdfuse said: {}", fuse.output()))?;
    unmounted.ok().map(drop)
}

fn run_nbd_client(command: &str) -> Result<()> {
    let device = command.split_whitespace().find(|word| word.starts_with("/dev/")).unwrap_or("/dev/nbd0");
    let no_device =
        || (!Path::new(device).exists()).then(|| format!("{device} does not exist (no nbd module)"));
    let no_root = || (!is_root()).then(|| "nbd-client needs root".to_owned());
    if let Some(reason) = missing(&["nbd-client"]).or_else(no_device).or_else(no_root) {
        skipped_part("readme", &format!("`{}`: {reason}", program(command)));
        return Ok(());
    }
    run(&mut shell(command), LIMIT)?.ok()?;
    run(Command::new("nbd-client").args(["-d", device]), LIMIT)?.ok().map(drop)
}

/// What it does on a kernel with the module, and through failovers: `guest::map`.
fn run_map(scratch: &Path, command: &str) -> Result<()> {
    if let Some(reason) = (!is_root()).then_some("it needs root") {
        skipped_part("readme", &format!("`blkrepl map`: {reason}"));
        return Ok(());
    }
    let log = scratch.join("map.log");
    let mut map = Proc::spawn("map", &mut shell(&format!("exec {command}")), &log)?;
    let mut ended = None;
    wait_until("a device, or word of why there is none", LIMIT, || {
        ended = map.exited().ok().flatten();
        ended.is_some() || map.output().contains("is mapped as /dev/nbd")
    })?;
    if ended.is_some() {
        ensure!(map.output().contains("no NBD client"), "it said: {}", map.output());
        skipped_part("readme", "`blkrepl map`: no nbd module, which it says");
        return Ok(());
    }
    let blkrepl = blkrepl()?;
    run(Command::new(blkrepl).args(["unmap", "vol0"]), LIMIT)?.ok()?;
    let status = map.wait(LIMIT)?;
    ensure!(status.success(), "it ended with {status}");
    Ok(())
}
