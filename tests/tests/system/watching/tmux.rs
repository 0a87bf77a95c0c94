//! A real terminal: a tmux server of the test's own, with one shell.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Result, ensure};
use blkrepl_tests::Cluster;
use blkrepl_tests::binary::blkrepl;
use blkrepl_tests::proc::run;
use blkrepl_tests::wait::wait_for;

use super::watched::LIMIT;

pub(crate) struct Tmux {
    socket: PathBuf,
}

impl Tmux {
    pub(crate) fn start(dir: &Path, width: u16, height: u16) -> Result<Self> {
        let tmux = Self { socket: dir.join("tmux.sock") };
        let width = width.to_string();
        let height = height.to_string();
        tmux.ask(&["-f", "/dev/null", "new-session", "-d", "-x", &width, "-y", &height, "sh"])?;
        Ok(tmux)
    }

    pub(crate) fn ask(&self, words: &[&str]) -> Result<String> {
        let mut tmux = Command::new("tmux");
        tmux.arg("-uS").arg(&self.socket).args(words).env("LC_ALL", "C.UTF-8").env_remove("NO_COLOR");
        Ok(run(&mut tmux, LIMIT)?.ok()?.stdout)
    }

    /// Starts the live view with these variables. The shell tells its exit code and the terminal's mode afterwards.
    pub(crate) fn watch(&self, cluster: &Cluster, node: &str, variables: &str) -> Result<()> {
        let line = format!(
            "clear; {variables} sh -c 'echo $$ >\"$0\"; exec \"$@\"' '{}' '{}' --admin '{}' status --watch \
             --interval 0.5; echo code=$? $(stty -a | grep -o '.icanon')",
            self.socket.with_extension("pid").display(),
            blkrepl()?.display(),
            cluster.node(node)?.admin.display()
        );
        self.keys(&[&line, "Enter"])?;
        self.wait(&[&format!("as {node} sees it")]).map(drop)
    }

    /// The process of the live view.
    pub(crate) fn pid(&self) -> Result<u32> {
        Ok(std::fs::read_to_string(self.socket.with_extension("pid"))?.trim().parse()?)
    }

    pub(crate) fn keys(&self, keys: &[&str]) -> Result<()> {
        self.ask(&[&["send-keys"], keys].concat()).map(drop)
    }

    /// Waits for a screen with all these words; blanks in a row count as one.
    pub(crate) fn wait(&self, words: &[&str]) -> Result<String> {
        wait_for(&format!("{words:?} on the screen"), LIMIT, || {
            let screen = self.ask(&["capture-pane", "-p"])?;
            let text = screen.split(' ').filter(|word| !word.is_empty()).collect::<Vec<_>>().join(" ");
            ensure!(words.iter().all(|word| text.contains(word)), "it shows:\n{screen}");
            Ok(text)
        })
    }

    /// The screen with its escape sequences.
    pub(crate) fn coloured(&self) -> Result<String> {
        self.ask(&["capture-pane", "-pe"])
    }
}

impl Drop for Tmux {
    fn drop(&mut self) {
        let _ended = self.ask(&["kill-server"]);
    }
}
