//! Sends one message through one channel: by the shell, sendmail or curl.

use std::io;
use std::process::{Command, Stdio};
use std::time::Duration;

use blkrepl_engine::control::notice::{Channel, Settings, url_parts};

use super::message::Message;
use super::program::{run, run_unconfined};
use crate::config::NodeConfig;
use crate::process::tool::{self, in_memory};

/// How long one try may take.
pub const SEND_TIMEOUT: Duration = Duration::from_secs(20);

/// Any node can change the settings. So only a node that agreed to run programs runs the command.
pub fn may_use(config: &NodeConfig, channel: Channel) -> bool {
    channel != Channel::Command || config.services.is_some()
}

/// Tries once. Blocks.
///
/// # Errors
/// Why the receiver has not taken the message.
pub fn send(config: &NodeConfig, settings: &Settings, channel: Channel, message: &Message) -> io::Result<()> {
    if !may_use(config, channel) {
        return Err(io::Error::other("only a node with [services] in node.toml runs the command"));
    }
    let unset = || io::Error::other("it is not configured");
    match channel {
        Channel::Command => {
            let mut shell = program("/bin/sh");
            shell.arg("-c").arg(settings.command.as_ref().ok_or_else(unset)?);
            shell.env("BLKREPL_SUBJECT", &message.subject).env("BLKREPL_TEXT", &message.text);
            run_unconfined(&mut shell, &message.json(), SEND_TIMEOUT)
        }
        Channel::Webhook => {
            // A redirection counts as a failure: the message has not arrived.
            let mut options =
                "proto = \"=http,https\"\ndata-binary = @-\nfail\nlocation\nmax-redirs = 0\n".to_owned();
            options += &option("header", "Content-Type: application/json");
            if let Some(token) = &settings.webhook_token {
                options += &option("header", &format!("Authorization: Bearer {}", token.0));
            }
            curl(&settings.webhook.as_ref().ok_or_else(unset)?.0, options, &message.for_chat().json())
        }
        Channel::Mail => {
            let from = settings.from.as_ref().or(settings.mail.first()).ok_or_else(unset)?;
            let mail = message.mail(from, &settings.mail);
            let Some(server) = &settings.smtp else {
                return run_unconfined(
                    program("sendmail").args(["-i", "-f", from, "--"]).args(&settings.mail),
                    &mail,
                    SEND_TIMEOUT,
                );
            };
            if !message.is_test() {
                return smtp(settings, server, from, &settings.mail, &mail);
            }
            // curl does not tell of a refused address if another one is taken.
            let mut refused = Vec::new();
            for to in settings.mail.chunks(1) {
                match smtp(settings, server, from, to, &mail) {
                    Err(error) if error.to_string().contains("RCPT failed") => {
                        refused.push(format!("{} is refused: {error}", to[0]));
                    }
                    other => other?,
                }
            }
            if refused.is_empty() { Ok(()) } else { Err(io::Error::other(refused.join("; "))) }
        }
    }
}

fn smtp(settings: &Settings, server: &str, from: &str, to: &[String], mail: &str) -> io::Result<()> {
    // One address that is gone must not silence the others.
    let mut options = "proto = \"=smtp,smtps\"\nupload-file = -\nmail-rcpt-allowfails\n".to_owned();
    options += &option("mail-from", from);
    options.extend(to.iter().map(|to| option("mail-rcpt", to)));
    if let (Some(user), Some(password)) = (&settings.smtp_user, &settings.smtp_password) {
        options += "ssl-reqd\n";
        options += &option("user", &format!("{user}:{}", password.0));
    } else if matches!(url_parts(server), Some(("smtp", _))) {
        // As between mail servers: a certificate that cannot be checked is no worse than plain text.
        options += "ssl\ninsecure\n";
    }
    curl(server, options, &mail.replace('\n', "\r\n"))
}

fn program(name: &str) -> Command {
    let mut command = Command::new(name);
    command.env("PATH", tool::path()).stdout(Stdio::null());
    command
}

/// A line of curl's config. The checks of the settings keep control characters out of `value`.
fn option(key: &str, value: &str) -> String {
    format!("{key} = \"{}\"\n", value.replace('\\', "\\\\").replace('"', "\\\""))
}

fn curl(url: &str, mut options: String, body: &str) -> io::Result<()> {
    options += &option("url", url);
    // It also ends if the node dies meanwhile.
    options += &format!("max-time = {}\ngloboff\noutput = /dev/null\n", SEND_TIMEOUT.as_secs() - 1);
    if matches!(url_parts(url), Some((_, "localhost" | "127.0.0.1" | "[::1]"))) {
        options += "noproxy = *\n";
    }
    // The options hold secrets, so they come in a file. It takes the place of the standard output, which is not used.
    let mut curl = program("curl");
    curl.args(["-q", "--silent", "--show-error", "--config", "/dev/fd/1"]).stdout(in_memory(&options)?);
    run(&mut curl, body, SEND_TIMEOUT)
}
