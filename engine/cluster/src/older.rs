//! Reads the sentences of older releases, which send and store no value for a reason. Their words never change again.
//! No other code searches a message of our own, except the `older` of `blkrepl-device`.

use crate::refused::Refused;
use crate::state::services::record::Author;

/// The value behind a [`Refused::Sentence`], for the reasons after which a caller tries again.
#[must_use]
pub fn refusal(reason: Refused) -> Refused {
    let Refused::Sentence(text) = &reason else { return reason };
    match text.strip_suffix("; look again and retry") {
        Some(change) => Refused::Overtaken(change.into()),
        None if text.starts_with("the cluster does not use this feature yet") => Refused::NeedsLevel,
        None => reason,
    }
}

/// Who has worded the reason for the end of a service's run.
#[must_use]
pub fn author(reason: &str) -> Author {
    let own =
        ["moved to ", "migrated live", "its node was ", "stopped by an operator", "mirror ", "this site is "];
    if own.iter().any(|words| reason.starts_with(words)) { Author::Cluster } else { Author::Supervisor }
}

/// True if a node has refused a request with this text, because its release knows no dry run of that request.
#[must_use]
pub fn knows_no_dry_run(refusal: &str) -> bool {
    refusal.contains("`dry_run`")
}

/// True if a node has refused a request with this text, because its release does not know that request.
#[must_use]
pub fn knows_no_such_request(refusal: &str) -> bool {
    refusal.contains("unknown variant")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_a_lower_level_says_as_a_sentence_is_read_again() {
        for reason in
            [Refused::Overtaken("it has moved".into()), Refused::NeedsLevel, Refused::Sentence("no".into())]
        {
            assert_eq!(refusal(Refused::Sentence(reason.to_string())), reason);
        }
    }
}
