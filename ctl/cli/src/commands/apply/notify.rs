//! Plans the step for the table `[notify]`, and fills in the secrets that the file lacks.

use blkrepl_api::request::{NotifyOff, NotifySet};
use blkrepl_cluster::notify::{Secret, Settings};

use super::draft::Draft;
use super::step::Step;
use crate::commands::cluster_file::{HIDDEN, secrets};

pub(super) fn plan(draft: &mut Draft<'_>) {
    let now = &draft.present.setup.notify;
    let target = match &draft.wanted.notify {
        Some(wanted) => {
            completed(draft, wanted.clone(), now.clone().unwrap_or_default()).or_else(|| now.clone())
        }
        None if draft.options.deletes => None,
        None => now.clone().inspect(|_| draft.plan.report.kept.push("notifications".into())),
    };
    if target != *now {
        let set = |settings| NotifySet { settings: Box::new(settings) }.into();
        draft.step(Step::Change(target.clone().map_or_else(|| NotifyOff {}.into(), set)));
    }
    draft.target.notify = target;
}

/// The file's settings with the cluster's secrets; `None` if a secret is neither in the file nor in the cluster.
fn completed(draft: &mut Draft<'_>, mut new: Settings, mut old: Settings) -> Option<Settings> {
    let is_hidden = |secret: &Option<Secret>| secret.as_ref().is_some_and(|secret| secret.0 == HIDDEN);
    // A token is not sent to another URL unless the file says so.
    let same_webhook = new.webhook.is_none() || is_hidden(&new.webhook) || new.webhook == old.webhook;
    let has_login = new.smtp_user.is_some();
    let mut lacking = Vec::new();
    for ((key, new), (_, old)) in secrets(&mut new).into_iter().zip(secrets(&mut old)) {
        if is_hidden(new) {
            // The stand-in is valid for each key, so that the other keys can still be checked.
            lacking.extend(old.is_none().then_some(key));
            *new = old.take().or_else(|| Some(Secret("https://localhost/".into())));
        } else if new.is_none() && key == "smtp_password" {
            let previous = old.take();
            *new = if has_login { previous } else { None };
        } else if new.is_none() && old.is_some() && same_webhook && !draft.options.deletes {
            draft.plan.report.kept.push(format!("{key} of the notifications"));
            *new = old.take();
        }
    }
    if let Err(why) = new.validate() {
        draft.places.wrong_in(&["notify"], &why);
    }
    if !lacking.is_empty() {
        draft.plan.report.notes.push(format!(
            "[notify] is not applied: the cluster has no {0} to keep. Write the real value in place of \"{HIDDEN}\"",
            lacking.join(" and no ")
        ));
    }
    lacking.is_empty().then_some(new)
}
