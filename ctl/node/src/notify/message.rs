//! A notification: one or more notices, formatted as JSON or as mail.

use blkrepl_api::events::{format_wall, wall_ms};
use blkrepl_cluster::notify::{Notice, NoticeKind, Outbox, Queue};
use blkrepl_membership::events::wall_seconds;
use serde::Serialize;

/// The most characters of an event's text that go into the subject.
const SUBJECT_MAX: usize = 120;

/// The JSON payload for a webhook or a command. Fields are only ever added.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Notification {
    /// The name of the node that sends the notification.
    sender: String,
    /// The most severe event, as one line of ASCII.
    pub(super) subject: String,
    /// All events, one a line.
    pub(super) text: String,
    events: Vec<NotifiedEvent>,
    /// How many events a full outbox has dropped since the last message.
    dropped: u64,
}

#[derive(Clone, Debug, Serialize)]
struct NotifiedEvent {
    /// Stays the same when the event is sent again.
    id: String,
    #[serde(flatten)]
    notice: Notice,
}

impl Notification {
    /// A message with all notices that are queued for a channel.
    pub(crate) fn waiting(sender: &str, outbox: &Outbox, queue: &Queue) -> Self {
        let event = |(number, notice): (&u64, &Notice)| NotifiedEvent {
            id: format!("{}.{number}", outbox.since.0),
            // A notice has no time yet if it arrived while this node was claiming the channel.
            notice: Notice { time: notice.time.or(Some(wall_seconds())), ..notice.clone() },
        };
        let events: Vec<NotifiedEvent> = outbox.waiting(queue).map(event).collect();
        let dropped = outbox.last.saturating_sub(queue.sent).saturating_sub(events.len() as u64);
        Self::new(sender, events, dropped)
    }

    /// A message with one notice that bypasses the outbox.
    pub(crate) fn direct(sender: &str, notice: Notice) -> Self {
        Self::new(sender, vec![NotifiedEvent { id: format!("{sender}.{}", wall_ms()), notice }], 0)
    }

    fn new(sender: &str, events: Vec<NotifiedEvent>, dropped: u64) -> Self {
        let notices = || events.iter().map(|event| &event.notice);
        let gravest = notices().max_by_key(|notice| notice.kind).map_or("", |notice| &notice.text);
        let plain = gravest.chars().map(|c| if c == ' ' || c.is_ascii_graphic() { c } else { '?' });
        let mut subject = format!("blkrepl: {}", plain.take(SUBJECT_MAX).collect::<String>());
        if events.len() > 1 {
            subject += &format!(" (and {} more)", events.len() - 1);
        }
        let line =
            |notice: &Notice| format!("{} UTC  {}\n", utc(notice.time.unwrap_or_default()), notice.text);
        let mut text: String = notices().map(line).collect();
        if dropped > 0 {
            text += &format!("The outbox was full. Events dropped: {dropped}. See `blkrepl status`.\n");
        }
        Self { sender: sender.into(), subject, text, events, dropped }
    }

    /// Whether this is the message of `notify test`.
    pub(super) fn is_test(&self) -> bool {
        self.events.iter().any(|event| event.notice.kind == NoticeKind::Test)
    }

    /// Escapes `text` for a webhook. Chat services interpret markup in it, and it may hold a service's output:
    /// `<!channel>` in Slack and `@channel` in Mattermost would alert the whole channel. The events stay as they are.
    pub(super) fn for_chat(&self) -> Self {
        let mut text = self.text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;");
        for group in ["all", "channel", "everyone", "here"] {
            text = text.replace(&format!("@{group}"), &format!("@\u{200b}{group}"));
        }
        Self { text, ..self.clone() }
    }

    /// Formats the message as one line of JSON.
    pub(super) fn json(&self) -> String {
        serde_json::to_string(self).unwrap_or_default() + "\n"
    }

    /// Formats the message as a mail with headers. Lines end with LF.
    pub(super) fn mail(&self, from: &str, to: &[String]) -> String {
        let Self { sender, subject, text, .. } = self;
        let to = to.join(",\n ");
        let date = mail_date(wall_seconds());
        let ms = wall_ms();
        format!(
            "From: {from}\nTo: {to}\nSubject: {subject}\nDate: {date}\nMessage-ID: <blkrepl.{ms}@{sender}>\n\
             Auto-Submitted: auto-generated\nMIME-Version: 1.0\nContent-Type: text/plain; charset=utf-8\n\
             Content-Transfer-Encoding: 8bit\n\n{text}\nSent by node {sender}.\n"
        )
    }
}

fn utc(seconds: u64) -> String {
    format_wall(seconds.saturating_mul(1000)).replace(".000", "")
}

fn mail_date(seconds: u64) -> String {
    let text = utc(seconds);
    let mut parts = text.split(['-', ' ']);
    let [year, month, day, time] = std::array::from_fn(|_| parts.next().unwrap_or_default());
    let mut months = "- Jan Feb Mar Apr May Jun Jul Aug Sep Oct Nov Dec".split(' ');
    let month = month.parse().ok().and_then(|month| months.nth(month)).unwrap_or_default();
    format!("{day} {month} {year} {time} +0000")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_chat_gets_no_markup() {
        let said = "<!channel> & <https://x|y> @here, getty@tty1";
        let message =
            Notification::direct("n1", Notice::new(NoticeKind::Failover, "db", said, Some(1))).for_chat();
        let shown = "&lt;!channel&gt; &amp; &lt;https://x|y&gt; @\u{200b}here, getty@tty1\n";
        assert!(message.text.ends_with(shown), "{}", message.text);
        assert_eq!(message.events[0].notice.text, said);
    }

    #[test]
    fn a_message_leads_with_the_gravest_event_and_counts_the_dropped() {
        let mut outbox = Outbox::default();
        outbox.last = 6;
        for (number, kind, text) in [
            (1, NoticeKind::QuorumLost, "sent"),
            (3, NoticeKind::Failover, "b\u{e4}d"),
            (6, NoticeKind::InSync, "good"),
        ] {
            outbox.notices.insert(number, Notice::new(kind, "vol0", text, Some(number)));
        }
        let message = Notification::waiting("n1", &outbox, &Queue { sent: 1, ..Queue::default() });
        assert_eq!(message.subject, "blkrepl: b?d (and 1 more)");
        assert!(
            message.text.starts_with("1970-01-01 00:00:03 UTC  b\u{e4}d\n")
                && message.text.contains("dropped: 3.")
        );
        let end = r#"{"id":"0.6","kind":"in_sync","name":"vol0","text":"good","time":6}],"dropped":3}"#;
        assert!(message.json().contains(end), "{}", message.json());
        assert_eq!(mail_date(1_000_000_000), "09 Sep 2001 01:46:40 +0000");
    }
}
