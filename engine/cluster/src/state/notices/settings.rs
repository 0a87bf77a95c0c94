//! The settings that say where notices go. Nodes pass these values to curl and sendmail, so they are validated before
//! they enter the cluster state.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::codec;
use crate::refused::Mistake;

/// Default for [`Settings::interval`], in seconds.
pub const INTERVAL_DEFAULT: u32 = 60;
const INTERVAL_MAX: u32 = 86_400;
pub(crate) const SETTINGS_BYTES_MAX: usize = 8000;

/// A way to deliver notices.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum NotifyChannel {
    /// A shell command.
    Command,
    /// An HTTP POST.
    Webhook,
    /// Mail, through sendmail or SMTP.
    Mail,
}

impl NotifyChannel {
    /// All channels.
    pub const ALL: [Self; 3] = [Self::Command, Self::Webhook, Self::Mail];

    /// The word for this channel in the settings and in output.
    #[must_use]
    pub fn word(self) -> &'static str {
        match self {
            Self::Command => "command",
            Self::Webhook => "webhook",
            Self::Mail => "mail",
        }
    }
}

/// A string that `Debug` hides, so that it appears in no log.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Secret(pub String);

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("(hidden)")
    }
}

/// The notification settings: the keys of the table `[notify]`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default)]
pub struct Settings {
    /// A shell command that is run to deliver notices.
    pub command: Option<String>,
    /// The URL to which notices are posted. It is a secret, because its path often grants access.
    pub webhook: Option<Secret>,
    /// A bearer token for the webhook.
    pub webhook_token: Option<Secret>,
    /// The addresses that get notices by mail.
    pub mail: Vec<String>,
    /// The sender address of mail; `None`: the first address in `mail`.
    pub from: Option<String>,
    /// The URL of a mail server; `None`: sendmail.
    pub smtp: Option<String>,
    /// The user name for the mail server in `smtp`.
    pub smtp_user: Option<String>,
    /// The password of `smtp_user`.
    pub smtp_password: Option<Secret>,
    /// Rate limit: after an initial burst, a channel sends one message per this many seconds.
    pub interval: Option<u32>,
}

impl Settings {
    /// The channels that are configured.
    pub fn channels(&self) -> impl Iterator<Item = NotifyChannel> {
        NotifyChannel::ALL.into_iter().filter(|channel| match channel {
            NotifyChannel::Command => self.command.is_some(),
            NotifyChannel::Webhook => self.webhook.is_some(),
            NotifyChannel::Mail => !self.mail.is_empty(),
        })
    }

    /// Checks every value.
    ///
    /// # Errors
    /// Names the first key that is wrong, and the values that it accepts. No secret is quoted.
    pub fn validate(&self) -> Result<(), Mistake> {
        if !codec::named_len(self).is_ok_and(|len| len <= SETTINGS_BYTES_MAX) {
            return Err(Mistake::new(
                &[],
                format!("the settings are larger than {SETTINGS_BYTES_MAX} bytes; shorten them"),
            ));
        }
        if let Some(bad) = self.mail.iter().chain(&self.from).find(|address| !is_address(address)) {
            return Err(Mistake::new(
                if self.mail.contains(bad) { &["mail"] } else { &["from"] },
                format!("{bad:?} is no mail address; write it as ops@example.org, without a name"),
            ));
        }
        if self.interval.is_some_and(|seconds| !(1..=INTERVAL_MAX).contains(&seconds)) {
            return Err(Mistake::new(&["interval"], format!("`interval` takes 1 to {INTERVAL_MAX} seconds")));
        }
        let is_line = |text: &str| !text.is_empty() && !text.contains(char::is_control);
        let is_command = |text: &str| !text.trim().is_empty() && !text.contains('\0');
        let is_webhook = |url: &Secret| matches!(url_parts(&url.0), Some(("http" | "https", _)));
        let is_server =
            |url: &str| matches!(url_parts(url), Some(("smtp" | "smtps", _))) && !url.contains('@');
        let rules: &[(bool, &[&str], &str)] = &[
            (self.channels().next().is_some(), &[], "name at least one of `mail`, `webhook` and `command`"),
            (self.command.as_deref().is_none_or(is_command), &["command"], "`command` takes a shell command"),
            (
                self.webhook.as_ref().is_none_or(is_webhook),
                &["webhook"],
                "`webhook` takes an http:// or https:// URL",
            ),
            (
                self.smtp.as_deref().is_none_or(is_server),
                &["smtp"],
                "`smtp` takes smtp://HOST:PORT or smtps://HOST:PORT; a login goes into `smtp_user`",
            ),
            (
                self.webhook_token.iter().chain(&self.smtp_password).all(|secret| is_line(&secret.0)),
                &["webhook_token", "smtp_password"],
                "`webhook_token` and `smtp_password` take one line",
            ),
            (
                self.smtp_user.iter().all(|user| is_line(user) && !user.contains(':')),
                &["smtp_user"],
                "`smtp_user` takes a name without a colon",
            ),
            (
                self.webhook_token.is_none() || self.webhook.is_some(),
                &["webhook_token"],
                "`webhook_token` needs `webhook`",
            ),
            (
                self.smtp.is_none() && self.from.is_none() || !self.mail.is_empty(),
                &["smtp", "from"],
                "`smtp` and `from` need `mail`",
            ),
            (self.smtp_user.is_none() || self.smtp.is_some(), &["smtp_user"], "`smtp_user` needs `smtp`"),
            (
                self.smtp_user.is_some() == self.smtp_password.is_some(),
                &["smtp_user", "smtp_password"],
                "give both `smtp_user` and `smtp_password`",
            ),
        ];
        let broken = rules.iter().find(|(holds, ..)| !holds);
        broken.map_or(Ok(()), |(_, keys, why)| Err(Mistake::new(keys, why)))
    }
}

/// True for a plain mail address. Refuses anything that sendmail could take for an option, a file or a program.
fn is_address(text: &str) -> bool {
    let is_part = |part: &str| {
        part.starts_with(|c: char| c.is_ascii_alphanumeric() || c == '_')
            && part.chars().all(|c| c.is_ascii_alphanumeric() || "._+=-".contains(c))
    };
    text.len() <= 254 && text.splitn(2, '@').all(is_part)
}

/// The scheme and the host of a URL: the parts that hold no secret. `None` if it is no URL.
#[must_use]
pub fn url_parts(url: &str) -> Option<(&str, &str)> {
    let (scheme, rest) = url.split_once("://")?;
    let server = rest.split(['/', '?', '#']).next()?.rsplit('@').next()?;
    let with_port = if server.ends_with(']') { None } else { server.rsplit_once(':') };
    let host = match with_port {
        Some((host, port)) => port.parse::<u16>().ok().and(Some(host))?,
        None => server,
    };
    (!host.is_empty() && url.chars().all(|c| c.is_ascii_graphic())).then_some((scheme, host))
}
