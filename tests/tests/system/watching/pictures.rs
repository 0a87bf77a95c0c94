//! The pictures of docs/how-to/monitoring.md: both views during a real failover under load. `docs/pictures/make` runs
//! this.

use std::fs;
use std::time::Duration;

use anyhow::Result;
use blkrepl_tests::binary::target_dir;
use blkrepl_tests::fleet::Fleet;
use blkrepl_tests::sites::Site;

use super::browser::Browser;
use super::tmux::Tmux;
use super::watched::{Client, with_watched};

/// Name, MiB, and the milliseconds for which its client rests.
const VOLUMES: [(&str, u64, u64); 4] =
    [("db", 256, 8), ("files", 128, 90), ("mail", 64, 200), ("wal", 64, 30)];
/// The curves need points before the failover and after it.
const SECONDS: [u64; 2] = [130, 45];
/// Of the terminal, by their numbers.
const COLOURS: [&str; 7] = ["#171d26", "#ff7378", "#48c78e", "#f0ad3d", "#6ea8ff", "#c48bfa", "#3ccfc4"];
const TEXT: &str = "#e5eaf1";

#[test]
#[ignore = "takes minutes; docs/pictures/make runs it"]
fn during_a_failover() {
    with_watched("pictures", &VOLUMES.map(|(name, mib, _)| (name, mib << 20)), |cluster, addresses| {
        let out = target_dir()?.join("pictures");
        fs::create_dir_all(&out)?;
        cluster.cli("n2", &["move", "files", "--to", "n2"])?.ok()?;
        let mut far = Fleet::new()?;
        Site::FAR_ALONE.found(&mut far)?;
        let token = cluster.cli("n2", &["mirror", "create", "shop", "--volumes", "db,wal"])?.ok()?.stdout;
        Site::FAR_ALONE.must(&far, &format!("mirror join {token}"))?;
        let start =
            |(name, _, ms): &(&str, u64, u64)| Client::start(cluster, name, Duration::from_millis(*ms));
        let _clients = VOLUMES.iter().map(start).collect::<Result<Vec<_>>>()?;
        let tmux = Tmux::start(cluster.dir(), 136, 26)?;
        let mut browser = Browser::start(cluster.dir())?;
        tmux.watch(cluster, "n2", "")?;
        browser.screen(1200, 800, "light")?;
        browser.open(&format!("http://{}/", addresses[1]))?;
        std::thread::sleep(Duration::from_secs(SECONDS[0]));
        cluster.kill("n1")?;
        std::thread::sleep(Duration::from_secs(6));
        tmux.wait(&["degraded", "n1 away", "shop"])?;
        let terminal = cluster.dir().join("terminal.html");
        fs::write(&terminal, as_html(&tmux.coloured()?))?;
        std::thread::sleep(Duration::from_secs(SECONDS[1]));
        browser.wait_text("#summary", &["degraded"])?;
        browser.wait_true("all('.change').length > 0")?;
        browser.picture(&out.join("page.png"), 1.5)?;
        browser.open(&format!("file://{}", terminal.display()))?;
        browser.wait_text("pre", &["n1 away"])?;
        browser.picture(&out.join("watch.png"), 1.5)
    });
}

/// What tmux has captured, with the attributes that the live view uses.
fn as_html(screen: &str) -> String {
    let mut html = format!(
        "<!doctype html><meta charset=utf-8><html style='width:max-content;background:{}'><body style='margin:0'>\
         <pre style='margin:0;padding:14px;font:14px/1.35 \"DejaVu Sans Mono\",monospace'>",
        COLOURS[0]
    );
    let mut colour = TEXT;
    let mut bold = false;
    let mut dim = false;
    let mut reversed = false;
    for part in format!("0m{}", screen.trim_end()).split("\x1b[") {
        let (codes, text) = part.split_once('m').unwrap_or_default();
        let mut codes = codes.split(';').map(|code| code.parse::<usize>().unwrap_or(0));
        while let Some(code) = codes.next() {
            match code {
                0 => {
                    colour = TEXT;
                    bold = false;
                    dim = false;
                    reversed = false;
                }
                1 => bold = true,
                2 => dim = true,
                7 => reversed = true,
                38 => colour = codes.nth(1).and_then(|number| COLOURS.get(number)).unwrap_or(&TEXT),
                39 => colour = TEXT,
                _ => {}
            }
        }
        let (front, back) = if reversed { (COLOURS[0], colour) } else { (colour, "none") };
        html += &format!(
            "<span style='color:{front};background:{back};font-weight:{};opacity:{}'>{}</span>",
            if bold { 700 } else { 400 },
            if dim { 0.55 } else { 1.0 },
            text.replace('&', "&amp;").replace('<', "&lt;")
        );
    }
    html + "</pre>"
}
