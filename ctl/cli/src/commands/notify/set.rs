//! `blkrepl notify set`: its flags, and the file with the table `[notify]`.

use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};

use anyhow::{anyhow, bail};
use blkrepl_api::time::seconds;
use blkrepl_api::{Refusal, request};
use blkrepl_cluster::notify::{Secret, Settings};
use blkrepl_host::args::path;
use blkrepl_host::config::text::decode;
use clap::Args;
use serde::de::Error as _;
use serde::{Deserialize, Deserializer};
use toml::Value;

use crate::help::examples;
use crate::run::Invocation;

const FILE_BYTES_MAX: usize = 64 << 10;

// This struct is also deserialized from the table `[notify]` of the file that `--file` names.
/// Configure notifications for the whole cluster.
///
/// This replaces all earlier settings. Passwords have no flag, because other users can see a command line: use --file.
#[derive(Clone, Debug, Default, Args, Deserialize)]
#[command(after_help = examples(&[
    ("Send mail through this machine's sendmail", "blkrepl notify set --mail admin@example.org"),
    ("Post JSON to a webhook", "blkrepl notify set --webhook https://alerts.example.org/blkrepl"),
    (
        "Run a command, which gets JSON on its standard input",
        "blkrepl notify set --command 'logger -t blkrepl'",
    ),
]))]
#[command(arg_required_else_help = true)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct SetArgs {
    /// Read the settings from the table [notify] of a TOML file. Its keys are the names of the other options, and
    /// smtp_user, smtp_password and webhook_token.
    #[arg(long, value_parser = path(), conflicts_with_all = ["mail", "from", "smtp", "webhook", "command", "interval"])]
    #[serde(skip)]
    file: Option<PathBuf>,
    /// Recipients of mail, separated by commas.
    #[arg(long, value_name = "ADDRESS", value_delimiter = ',')]
    #[serde(deserialize_with = "mail_in_file")]
    mail: Vec<String>,
    /// The sender of mail [default: the first recipient].
    #[arg(long, value_name = "ADDRESS")]
    from: Option<String>,
    /// The mail server: smtp://HOST:PORT or smtps://HOST:PORT [default: the program sendmail].
    #[arg(long, value_name = "URL")]
    smtp: Option<String>,
    #[arg(skip)]
    smtp_user: Option<String>,
    #[arg(skip)]
    smtp_password: Option<Secret>,
    /// The URL to which events are posted as JSON. Use --file if the URL is secret.
    #[arg(long, value_name = "URL")]
    webhook: Option<String>,
    #[arg(skip)]
    webhook_token: Option<Secret>,
    /// A shell command that gets events as JSON on its standard input. Only nodes with [services] in their node.toml
    /// run it.
    #[arg(long)]
    command: Option<String>,
    /// Least time between two messages, once ten were sent in quick succession [default: 60].
    #[arg(long, value_name = "SECONDS", value_parser = parse_interval)]
    #[serde(deserialize_with = "interval_in_file")]
    interval: Option<u32>,
}

impl SetArgs {
    pub(crate) fn run(&self, invocation: &Invocation) -> anyhow::Result<()> {
        let settings = self.clone().settings().map_err(Refusal::invalid)?;
        invocation.change(&request::NotifySet { settings: Box::new(settings) })
    }

    fn settings(self) -> anyhow::Result<Settings> {
        if let Some(file) = &self.file {
            return read(file)
                .and_then(|text| parse(&text))
                .map_err(|why| anyhow!("{}: {why}", file.display()));
        }
        let settings = self.unchecked();
        settings.validate()?;
        Ok(settings)
    }

    /// The settings, which may still lack a secret.
    pub(crate) fn unchecked(self) -> Settings {
        let Self {
            file: _,
            mail,
            from,
            smtp,
            smtp_user,
            smtp_password,
            webhook,
            webhook_token,
            command,
            interval,
        } = self;
        let webhook = webhook.map(Secret);
        Settings { command, webhook, webhook_token, mail, from, smtp, smtp_user, smtp_password, interval }
    }
}

fn parse_interval(text: &str) -> Result<u32, Refusal> {
    seconds(0..=u32::MAX.into())(text)?.try_into().map_err(Refusal::invalid)
}

/// A file takes what the flag takes.
fn interval_in_file<'de, D: Deserializer<'de>>(from: D) -> Result<Option<u32>, D::Error> {
    let value = Value::deserialize(from)?;
    let text = value.as_str().map_or_else(|| value.to_string(), String::from);
    parse_interval(&text).map(Some).map_err(D::Error::custom)
}

/// A file takes a list, or what the flag takes.
fn mail_in_file<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<String>, D::Error> {
    match Value::deserialize(from)? {
        Value::String(text) => Ok(text.split(',').map(|address| address.trim().to_owned()).collect()),
        list => list.try_into().map_err(|_| D::Error::custom("expected a list of addresses")),
    }
}

fn read(file: &Path) -> anyhow::Result<String> {
    let mut bytes = Vec::new();
    let read = File::open(file).and_then(|file| file.take(FILE_BYTES_MAX as u64 + 1).read_to_end(&mut bytes));
    if read.map_err(|error| anyhow!("cannot read it: {error}"))? > FILE_BYTES_MAX {
        bail!("it has more than {FILE_BYTES_MAX} bytes; name a file with a table [notify]");
    }
    Ok(decode(&bytes)?)
}

fn parse(text: &str) -> anyhow::Result<Settings> {
    #[derive(Deserialize)]
    #[serde(deny_unknown_fields)]
    struct Tables {
        notify: SetArgs,
    }
    // Report only the line number and the message: the full error would quote the line, which may hold a password.
    let tables: Tables = toml::from_str(text).map_err(|error| {
        let before = text.bytes().take(error.span().map_or(0, |span| span.start));
        let line = before.filter(|byte| *byte == b'\n').count() + 1;
        // An "invalid type" message quotes the value, which may be a password, so keep only its "expected" part.
        let message = error.message();
        let expected = message.strip_prefix("invalid type").and_then(|rest| rest.rsplit_once(", expected "));
        let message = expected.map_or_else(|| message.to_owned(), |(_, kind)| format!("expected {kind}"));
        anyhow!("line {line}: {message}; see `blkrepl notify set --help`")
    })?;
    tables.notify.settings()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_example_of_the_manual_is_valid() {
        let example = include_str!("../../../../../docs/how-to/notify.md").split("```").nth(1).unwrap();
        assert_eq!(parse(example.trim_start_matches("toml")).unwrap().channels().count(), 3);
    }

    #[test]
    fn a_file_takes_what_the_flags_take() {
        let as_flags = parse("[notify]\nmail = 'a@example.org, b@example.org'\ninterval = '5m'").unwrap();
        assert_eq!(
            as_flags,
            parse("[notify]\nmail = ['a@example.org', 'b@example.org']\ninterval = 300").unwrap()
        );
        assert_eq!(as_flags.interval, Some(300));
    }

    #[test]
    fn an_error_names_the_line_and_does_not_quote_it() {
        for text in
            ["[notify]\nsmtp_pasword = 's3cret'", "[notify]\nsmtp_password = 's3cret", "\nwebhook = 's3cret'"]
        {
            let why = parse(text).unwrap_err();
            assert!(why.to_string().starts_with("line 2: ") && !why.to_string().contains("s3cret"), "{why}");
        }
        let unquoted = parse("[notify]\nsmtp_password = 123456").unwrap_err().to_string();
        assert_eq!(unquoted, "line 2: expected a string; see `blkrepl notify set --help`");
        assert!(read(Path::new("/dev/zero")).unwrap_err().to_string().contains("more than"));
    }
}
