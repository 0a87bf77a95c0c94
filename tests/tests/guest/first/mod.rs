//! docs/tutorial/first-database.md, as it stands, on three machines with a network of their own: each of its commands
//! is run where the page says, and db1 loses its power where the page has its plug pulled. Then the same machines meet
//! the faults of `faults`. Skipped where machines cannot be booted.

mod faults;
mod site;

use std::fs;
use std::time::Instant;

use anyhow::{Result, ensure};
use blkrepl_tests::binary::workspace;
use blkrepl_tests::netns;
use blkrepl_tests::report::{human, measured, skipped};
use blkrepl_tests::scenario::fail;
use blkrepl_tests::vm::{Kind, unavailable};

pub(crate) use site::SOFTDOG;
use site::{LEASE, MACHINES, Site};

const NAME: &str = "vm_first";
const FIRST_START: &str = "systemctl enable --now blkrepl";
/// Goes with the longer lease: at the default pace, slow machines keep electing leaders and renew no lease.
const TIMING: &str = "printf '%s\\n' '[timing]' renew_ms=700 heartbeat_ms=400 election_min_ms=1200 \
                      election_max_ms=2000 >>/etc/blkrepl/node.toml";

/// One block of commands.
#[derive(Debug, PartialEq, Eq)]
struct Block {
    /// The number of its section.
    section: u32,
    machines: Vec<&'static str>,
    script: String,
}

/// The blocks of a page. Each is for the machines that the last paragraph before it names.
fn blocks(text: &str) -> Vec<Block> {
    let mut found: Vec<Block> = Vec::new();
    let (mut section, mut paragraph) = (0, String::new());
    let mut inside = false;
    for line in text.lines() {
        if let Some(title) = line.strip_prefix("## ") {
            section = title.split('.').next().and_then(|n| n.parse().ok()).unwrap_or(section);
        }
        let code = line.strip_prefix("    ").or_else(|| (inside && line.is_empty()).then_some(""));
        let Some(code) = code else {
            if inside {
                paragraph.clear();
            }
            inside = false;
            paragraph.push_str(line);
            paragraph.push(' ');
            continue;
        };
        if !inside {
            // What stands last before a block says where it is run.
            let last =
                paragraph.rsplit(". ").find(|sentence| sentence.trim().ends_with(':')).unwrap_or(&paragraph);
            let machines = MACHINES.into_iter().filter(|name| last.contains(name)).collect();
            found.push(Block { section, machines, script: String::new() });
        }
        inside = true;
        if let Some(block) = found.last_mut() {
            block.script.push_str(code);
            block.script.push('\n');
        }
    }
    found
}

#[test]
fn blocks_are_found_where_they_are_to_be_run() {
    let text = "On db1 and wit, say:\n\n    one\n\n    two\n\nNot on db2. On wit:\n\n    three\n\n## 2. Next\n\n\
                On db2:\n\n    x\n";
    let block = |section, machines: &[&'static str], script: &str| Block {
        section,
        machines: machines.to_vec(),
        script: script.to_owned(),
    };
    assert_eq!(
        blocks(text),
        [
            block(0, &["db1", "wit"], "one\n\ntwo\n\n"),
            block(0, &["wit"], "three\n\n"),
            block(2, &["db2"], "x\n")
        ]
    );
}

/// What happens before a section, and is no command of the page.
fn enter(site: &mut Site, section: u32) -> Result<()> {
    site.step(&format!("section {section}"));
    match section {
        2 => site.lengthen_lease()?,
        4 => {
            site.wait_in_sync("db")?;
            // What was installed has long been on a disk where people do this; here half a minute ago.
            site.run("db1", "sync -f /etc")?;
            let begun = Instant::now();
            site.cut_power("db1")?;
            site.until("wit", "/usr/lib/postgresql/15/bin/pg_isready -t 2 -h 10.0.0.100")?;
            let took = human(begun.elapsed());
            measured(
                NAME,
                &format!("PostgreSQL answers {took} after the loss of power, with a lease of {LEASE:?}"),
            );
        }
        5 => {
            site.start("db1")?;
            site.wait_in_sync("db")?;
            ensure!(site.service("db")?["node"] == "db2", "the database moved back by itself");
        }
        _ => {}
    }
    Ok(())
}

fn follow(site: &mut Site, page: &[Block]) -> Result<()> {
    let (mut section, mut token, mut said) = (0, String::new(), String::new());
    for block in page {
        if block.section != section {
            section = block.section;
            enter(site, section)?;
        }
        let script =
            block.script.replace("TOKEN", &token).replace(FIRST_START, &format!("{TIMING}\n{FIRST_START}"));
        said = site.run_on_all(&block.machines, &script)?;
        if block.script.starts_with("blkrepl node add") {
            said.trim().clone_into(&mut token);
        }
        if block.script.contains("systemctl restart blkrepl") {
            site.wait_nodes_up()?;
        }
    }
    ensure!(said.lines().last() == Some("2"), "two orders were taken, and there are: {said}");
    let log = site.run("db1", "dmesg")? + &site.run("db2", "dmesg")?;
    ensure!(!log.contains("I/O error"), "a kernel was told of an error: {log}");
    Ok(())
}

#[test]
fn the_page_for_newcomers_works_as_written() -> Result<()> {
    let text = fs::read_to_string(workspace().join("docs/tutorial/first-database.md"))?;
    let page = blocks(&text);
    let nowhere = page.iter().find(|block| block.machines.is_empty());
    ensure!(nowhere.is_none() && page.len() >= 9, "a block is for no machine: {nowhere:?} of {}", page.len());
    if let Some(reason) = unavailable(Kind::Uml).or_else(netns::unavailable) {
        skipped(NAME, &reason);
        return Ok(());
    }
    let mut consoles = String::new();
    let result = Site::boot().and_then(|mut site| {
        let result = follow(&mut site, &page).and_then(|()| faults::run(&mut site));
        if result.is_err() {
            consoles = site.journals();
        }
        result
    });
    if let Err(reason) = result {
        fail(NAME, None, &format!("{reason:#}\n{consoles}"));
    }
    Ok(())
}
