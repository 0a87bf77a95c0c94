//! docs/tutorial/first-database.md, as it stands, on three machines with a network of their own: each of its commands
//! is run where the page says, and db1 loses its power where the page has its plug pulled. Then the same machines meet
//! the faults of `faults`. Skipped where machines cannot be booted.

mod faults;
pub(crate) mod lab;

use std::fs;
use std::time::Instant;

use anyhow::{Result, ensure};
use blkrepl_tests::binary::workspace;
use blkrepl_tests::netns;
use blkrepl_tests::report::{human, measured, skipped};
use blkrepl_tests::scenario::fail;
use blkrepl_tests::vm::{Kind, unavailable};

pub(crate) use lab::SOFTDOG;
use lab::{LEASE, Lab, MACHINES};

const NAME: &str = "vm_first";
/// The most commands that the page may take until the database runs, on all machines together.
const COMMANDS_MAX: usize = 15;
/// The first section that is no longer about setting up.
const FIRST_FAULT: u32 = 4;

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
    let mut section = 0;
    let mut paragraph = String::new();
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

fn page() -> Result<String> {
    Ok(fs::read_to_string(workspace().join("docs/tutorial/first-database.md"))?)
}

/// How many commands are typed, each once for every machine. The installation of the package does not count.
fn count(blocks: &[Block]) -> Result<usize> {
    let mut count = 0;
    for block in blocks.iter().filter(|block| block.section < FIRST_FAULT) {
        for line in block.script.replace("\\\n", " ").lines().filter(|line| !line.is_empty()) {
            let is_one = !line.contains(['&', ';', '|', '`']) && !line.contains("$(");
            ensure!(is_one, "this line may hold several commands: {line}");
            count += if line.starts_with("dpkg -i ") { 0 } else { block.machines.len() };
        }
    }
    Ok(count)
}

#[test]
fn the_database_takes_as_few_commands_as_the_page_says() -> Result<()> {
    assert_eq!(count(&blocks("On db1 and db2:\n\n    dpkg -i a\n    b \\\n      c\n\n    d\n"))?, 4);
    assert!(count(&blocks("On db1:\n\n    a && b\n")).is_err());
    let text = page()?;
    let count = count(&blocks(&text))?;
    measured(NAME, &format!("from nothing to PostgreSQL takes {count} commands"));
    ensure!(count <= COMMANDS_MAX && text.contains(&format!("takes {count} commands")), "it takes {count}");
    Ok(())
}

/// What happens before a section, and is no command of the page.
fn enter(lab: &mut Lab, section: u32) -> Result<()> {
    lab.step(&format!("section {section}"));
    match section {
        2 => lab.lengthen_lease()?,
        FIRST_FAULT => {
            lab.wait_in_sync("db")?;
            let on_lvm = "[ $(lvs --noheadings vg0 | wc -l) = 1 ]; test ! -f /var/lib/blkrepl/db.data";
            lab.run_on_all(&["db1", "db2"], on_lvm)?;
            // What was installed has long been on a disk where people do this; here half a minute ago.
            lab.run("db1", "sync -f /etc")?;
            let begun = Instant::now();
            lab.cut_power("db1")?;
            lab.until("wit", "/usr/lib/postgresql/15/bin/pg_isready -t 2 -h 10.0.0.100")?;
            let took = human(begun.elapsed());
            measured(
                NAME,
                &format!("PostgreSQL answers {took} after the loss of power, with a lease of {LEASE:?}"),
            );
        }
        5 => {
            lab.start("db1")?;
            lab.wait_in_sync("db")?;
            ensure!(lab.service("db")?["node"] == "db2", "the database moved back by itself");
        }
        _ => {}
    }
    Ok(())
}

fn follow(lab: &mut Lab, page: &[Block]) -> Result<()> {
    let mut section = 0;
    let mut token = String::new();
    let mut said = String::new();
    for block in page {
        if block.section != section {
            section = block.section;
            enter(lab, section)?;
        }
        said = lab.run_on_all(&block.machines, &block.script.replace("TOKEN", &token))?;
        if block.script.starts_with("blkrepl node add") {
            said.trim().clone_into(&mut token);
        }
    }
    ensure!(said.lines().last() == Some("2"), "two orders were taken, and there are: {said}");
    let log = lab.run("db1", "dmesg")? + &lab.run("db2", "dmesg")?;
    ensure!(!log.contains("I/O error"), "a kernel was told of an error: {log}");
    Ok(())
}

#[test]
fn the_page_for_newcomers_works_as_written() -> Result<()> {
    let page = blocks(&page()?);
    let nowhere = page.iter().find(|block| block.machines.is_empty());
    ensure!(nowhere.is_none() && page.len() >= 9, "a block is for no machine: {nowhere:?} of {}", page.len());
    if let Some(reason) = unavailable(Kind::Uml).or_else(netns::unavailable) {
        skipped(NAME, &reason);
        return Ok(());
    }
    let mut consoles = String::new();
    let result = Lab::boot().and_then(|mut lab| {
        let result = follow(&mut lab, &page).and_then(|()| faults::run(&mut lab));
        if result.is_err() {
            consoles = lab.journals();
        }
        result
    });
    if let Err(reason) = result {
        fail(NAME, None, &format!("{reason:#}\n{consoles}"));
    }
    Ok(())
}
