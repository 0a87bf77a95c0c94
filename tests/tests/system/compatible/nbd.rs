//! The exchanges of one NBD connection, with `; ` between them. Each fact begins with the number of its exchange.
//!
//! - Options: `structured`, `extended`, `option NUMBER`, `info EXPORT`, `contexts EXPORT`, `choose EXPORT CONTEXT`.
//! - `go EXPORT` or `name EXPORT` ends the handshake.
//! - Requests: `COMMAND[+FLAG] OFFSET LENGTH`. A write also has the byte that it repeats.

use anyhow::{Context, Result, bail};
use blkrepl_tests::nbd::spec::*;
use blkrepl_tests::nbd::{
    Address, Export, Form, OptionReply, Request, Session, Talk, export_data, meta_data,
};

use super::answers::Facts;

const COMMANDS: [(&str, u16); 8] = [
    ("read", NBD_CMD_READ),
    ("write", NBD_CMD_WRITE),
    ("flush", NBD_CMD_FLUSH),
    ("trim", NBD_CMD_TRIM),
    ("cache", NBD_CMD_CACHE),
    ("zero", NBD_CMD_WRITE_ZEROES),
    ("status", NBD_CMD_BLOCK_STATUS),
    ("resize", NBD_CMD_RESIZE),
];
const FLAGS: [(&str, u16); 6] = [
    ("", 0),
    ("fua", NBD_CMD_FLAG_FUA),
    ("no_hole", NBD_CMD_FLAG_NO_HOLE),
    ("df", NBD_CMD_FLAG_DF),
    ("one", NBD_CMD_FLAG_REQ_ONE),
    ("fast", NBD_CMD_FLAG_FAST_ZERO),
];

pub(super) fn play(uri: &str, exchanges: &str) -> Result<Facts> {
    let mut talk = Talk::begin(&Address::parse(uri)?.0)?;
    let mut facts = Facts::new();
    let mut note =
        |number: u32, told: Vec<String>| facts.extend(told.iter().map(|fact| format!("{number} {fact}")));
    let mut exchanges = (1..).zip(exchanges.split("; ").map(|exchange| Vec::from_iter(exchange.split(' '))));
    while let Some((number, words)) = exchanges.next() {
        let (mut session, export) = match words[..] {
            ["go", export] => talk.go(export)?,
            ["name", export] => talk.export_name(export)?,
            _ => {
                note(number, option(&mut talk, &words)?);
                continue;
            }
        };
        note(number, of_export(export));
        for (number, words) in exchanges {
            note(number, request(&mut session, &words)?);
        }
        session.disconnect()?;
        break;
    }
    Ok(facts)
}

fn option(talk: &mut Talk, words: &[&str]) -> Result<Vec<String>> {
    let replies = match *words {
        ["structured"] => return talk.agree(Form::Structured).map(|()| Vec::new()),
        ["extended"] => return talk.agree(Form::Extended).map(|()| Vec::new()),
        ["option", number] => talk.ask(number.parse()?, &[])?,
        ["info", export] => {
            talk.ask(NBD_OPT_INFO, &export_data(export, &[NBD_INFO_NAME, NBD_INFO_BLOCK_SIZE]))?
        }
        ["contexts", export] => talk.ask(NBD_OPT_LIST_META_CONTEXT, &meta_data(export, &[]))?,
        ["choose", export, context] => talk.ask(NBD_OPT_SET_META_CONTEXT, &meta_data(export, &[context]))?,
        _ => bail!("{words:?} is no option"),
    };
    Ok(replies.iter().flat_map(of_reply).collect())
}

fn of_reply(OptionReply { kind, data }: &OptionReply) -> Vec<String> {
    let text = String::from_utf8_lossy;
    vec![match *kind {
        NBD_REP_SERVER => format!("export {}", text(&data[4..][..short(&data[..4]) as usize])),
        NBD_REP_META_CONTEXT => format!("context {}", text(&data[4..])),
        NBD_REP_INFO => match tiny(&data[..2]) {
            NBD_INFO_EXPORT => {
                return of_export(Export { size: number(&data[2..10]), flags: tiny(&data[10..]) });
            }
            NBD_INFO_NAME => format!("name {}", text(&data[2..])),
            NBD_INFO_BLOCK_SIZE => {
                format!("block sizes {:?}", Vec::from_iter(data[2..].chunks(4).map(short)))
            }
            other => format!("info {other}"),
        },
        other => format!("reply {other:#x}"),
    }]
}

fn of_export(Export { size, flags }: Export) -> Vec<String> {
    // The machine's disk decides whether a volume is rotational.
    let set = (0..16).map(|bit| flags & !NBD_FLAG_ROTATIONAL & (1 << bit)).filter(|flag| *flag != 0);
    let mut facts = Vec::from_iter(set.map(|flag| format!("flag {flag:#x}")));
    facts.push(format!("size {size}"));
    if flags & NBD_FLAG_READ_ONLY == 0 {
        facts.push("is writable".into());
    }
    facts
}

fn request(session: &mut Session, words: &[&str]) -> Result<Vec<String>> {
    let [verb, offset, len, byte @ ..] = words else { bail!("{words:?} is no request") };
    let (command, flag) = verb.split_once('+').unwrap_or((verb, ""));
    let find = |all: &[(&str, u16)], word: &str| {
        all.iter()
            .find(|(name, _)| *name == word)
            .map(|(_, code)| *code)
            .with_context(|| format!("what is {word}?"))
    };
    let request = match byte {
        [byte] => Request::write(session.form(), offset.parse()?, &vec![byte.parse()?; len.parse()?]),
        _ => Request::new(find(&COMMANDS, command)?, 0, offset.parse()?, len.parse()?),
    };
    let reply = session.call(request.flagged(find(&FLAGS, flag)?))?;
    let mut facts = vec![format!("error {}", reply.error)];
    if !reply.data.is_empty() {
        let runs =
            reply.data.chunk_by(|one, next| one == next).map(|run| format!("{}*{}", run[0], run.len()));
        facts.push(format!("data {}", Vec::from_iter(runs).join(" ")));
    }
    facts.extend(
        reply.status.iter().flat_map(|(_, extents)| extents).map(|(_, state)| format!("state {state}")),
    );
    Ok(facts)
}
