//! Completions against a cluster: what the program answers, and what a tab key does in bash, zsh and fish.

use std::fs;
use std::os::unix::fs::symlink;
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use blkrepl_tests::binary::blkrepl;
use blkrepl_tests::cluster::scratch_dir;
use blkrepl_tests::proc::{missing, run};
use blkrepl_tests::report::skipped_part;
use blkrepl_tests::wait::wait_for;
use blkrepl_tests::{Cluster, ClusterOptions, with_cluster};

/// On a busy machine a node may miss the time that a completion gives it, so each is tried again.
const PATIENCE: Duration = Duration::from_secs(60);

/// The words that the program offers for the end of a line.
fn offered(admin: &Path, line: &str) -> Result<String> {
    let mut command = Command::new(blkrepl()?);
    command.env("BLKREPL_ADMIN", admin).args(["complete", "--"]).args(line.split(' '));
    let said = run(&mut command, PATIENCE)?.ok()?;
    ensure!(said.stderr.is_empty(), "{line}: {}", said.stderr);
    Ok(said.stdout.lines().filter_map(|line| line.split('\t').next()).collect::<Vec<_>>().join(" "))
}

fn answers(admin: &Path) -> Result<()> {
    for (line, wanted) in [
        ("volume show ", "archive vol0 wal"),
        ("map ", "archive vol0 wal"),
        ("move vol0 --to ", "n1 n2 n3"),
        ("move vol0 --t", "--to"),
        ("node drain ", "n1 n2 n3"),
        ("volume create x --replicas n1,n", "n1,n1 n1,n2 n1,n3"),
        ("volume create x --adopt n1", "n1:"),
        ("volume create x --durability ", "flush always"),
        ("volume set vol0 --allow other,", "other,backup"),
        ("client remove ", "backup"),
        ("client add x --volume ", "archive vol0 wal"),
        ("service stop ", "web"),
        ("maintenance on ", "web"),
        ("pool add x --on n1,n", "n1,n1 n1,n2 n1,n3"),
        ("service create x --after ", "web"),
        ("serve --config ", ":files"),
        // New names, addresses, and what is not meant for people.
        ("volume create ", ""),
        ("volume rename vol0 --to ", ""),
        ("node add ", ""),
        ("service create ", ""),
        ("map vol0 --node ", ""),
        ("superv", ""),
    ] {
        wait_for(line, PATIENCE, || {
            let got = offered(admin, line)?;
            ensure!(got == wanted, "'{got}', not '{wanted}'");
            Ok(())
        })?;
    }
    Ok(())
}

/// A shell in a terminal of its own, with the script where it looks for one.
struct Terminal {
    home: PathBuf,
}

impl Terminal {
    fn open(shell: &str, home: &Path, admin: &Path) -> Result<Self> {
        let (script, start) = match shell {
            "bash" => ("rc", "bash --noprofile --rcfile rc"),
            "zsh" => ("functions/_blkrepl", "zsh --no-globalrcs"),
            _ => (".config/fish/completions/blkrepl.fish", "fish -C 'set fish_autosuggestion_enabled 0'"),
        };
        // Without the last directory, fish would begin by reading all man pages of the machine.
        for dir in ["bin", "functions", ".config/fish/completions", ".local/share/fish/generated_completions"]
        {
            fs::create_dir_all(home.join(dir))?;
        }
        let text = run(Command::new(blkrepl()?).args(["completions", shell]), PATIENCE)?.ok()?.stdout;
        fs::write(home.join(script), text)?;
        fs::write(
            home.join(".zshrc"),
            "fpath=(~/functions $fpath); autoload compinit; compinit -u -D; bindkey -e",
        )?;
        fs::write(home.join("two words.toml"), "")?;
        symlink(blkrepl()?, home.join("bin/blkrepl"))?;
        symlink(admin, home.join("a.sock"))?;
        let terminal = Self { home: home.to_owned() };
        terminal.tmux(&["new-session", "-d", "-x", "200", "-y", "50", &format!("exec {start}")])?;
        Ok(terminal)
    }

    fn tmux(&self, args: &[&str]) -> Result<String> {
        let path = format!("{}/bin:/usr/local/bin:/usr/bin:/bin", self.home.display());
        let mut tmux = Command::new("tmux");
        tmux.env_clear()
            .env("HOME", &self.home)
            .env("PATH", path)
            .env("LANG", "C.UTF-8")
            .env("SHELL", "/bin/sh");
        tmux.env("BLKREPL_ADMIN", self.home.join("nobody.sock")).current_dir(&self.home);
        Ok(run(tmux.args(["-f", "/dev/null", "-S", "tmux.sock"]).args(args), PATIENCE)?.ok()?.stdout)
    }

    /// Types a line and a tab, and then a mark that tells when the shell is done. The screen must show nothing else.
    fn completes(&self, typed: &str, wanted: &str, marks: &mut u32) -> Result<()> {
        wait_for(typed, PATIENCE, || {
            *marks += 1;
            let mark = format!("@{marks}@");
            self.tmux(&["send-keys", "C-u", "C-l", &format!("blkrepl {typed}"), "Tab", &mark])?;
            let screen = wait_for("the mark", PATIENCE, || {
                let screen = self.tmux(&["capture-pane", "-p"])?;
                ensure!(screen.contains(&mark), "{screen}");
                Ok(screen.trim().to_owned())
            })?;
            let is_right =
                screen.ends_with(&format!("blkrepl {wanted}{mark}")) && screen.lines().count() == 1;
            ensure!(is_right, "not '{wanted}':\n{screen}");
            Ok(())
        })
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        let _gone_already = self.tmux(&["kill-server"]);
    }
}

fn typed(shell: &str, admin: &Path) -> Result<()> {
    let home = scratch_dir()?;
    let terminal = Terminal::open(shell, home.path(), admin)?;
    let mut marks = 0;
    for (typed, wanted) in [
        ("prom", "promote "),
        ("--admin a.sock move v", "--admin a.sock move vol0 "),
        ("--admin=~/a.sock move vol0 --to=n2", "--admin=~/a.sock move vol0 --to=n2 "),
        ("--admin 'a.sock' service stop w", "--admin 'a.sock' service stop web "),
        (
            "--admin a.sock volume set vol0 --allow x:ro,b",
            "--admin a.sock volume set vol0 --allow x:ro,backup ",
        ),
        ("--admin a.sock volume create x --adopt n2", "--admin a.sock volume create x --adopt n2:"),
        ("volume create x --adopt n2:/dev/zer", "volume create x --adopt n2:/dev/zero "),
        ("serve --config tw", "serve --config two\\ words.toml "),
        ("serve --config=/dev/zer", "serve --config=/dev/zero "),
        // No node answers.
        ("move ", "move "),
    ] {
        terminal.completes(typed, wanted, &mut marks)?;
    }
    Ok(())
}

fn populate(cluster: &Cluster) -> Result<()> {
    let dir = cluster.dir().join("backup").display().to_string();
    cluster.cli("n1", &["client", "add", "backup", "--volume", "vol0", "--dir", &dir])?.ok()?;
    cluster.cli("n1", &["service", "create", "web", "--stopped", "--start", "exec:true"])?.ok().map(drop)
}

#[test]
fn names_of_a_cluster_are_completed() {
    with_cluster("package_shells", ClusterOptions::sized(4 << 20), |cluster| {
        populate(cluster)?;
        let admin = PathBuf::from(&cluster.node("n1")?.admin);
        answers(&admin)?;
        for shell in ["bash", "zsh", "fish"] {
            match missing(&[shell, "tmux"]) {
                Some(reason) => skipped_part("package_shells", &reason),
                None => typed(shell, &admin).context(shell)?,
            }
        }
        Ok(())
    });
}

#[test]
fn without_an_answer_nothing_is_offered_and_nothing_said() -> Result<()> {
    let scratch = scratch_dir()?;
    let absent = scratch.path().join("absent.sock");
    let mute = scratch.path().join("mute.sock");
    let _never_accepts = UnixListener::bind(&mute)?;
    for admin in [absent, mute] {
        ensure!(offered(&admin, "move ")?.is_empty() && offered(&admin, "prom")? == "promote");
    }
    Ok(())
}
