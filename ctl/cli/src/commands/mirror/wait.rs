//! Looks a mirror up in the status, and waits for the end of a change of role. The cluster goes on without the command.

use std::time::{Duration, Instant};

use blkrepl_api::mirrors::{MirrorView, no_such_mirror};
use blkrepl_api::{Done, Refusal, RefusalKind, render};
use blkrepl_host::console;
use blkrepl_host::progress::ProgressLine;

use crate::run::Invocation;

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long the progress stays untold, and how long a change of role may be without a link or fail.
const QUIET_TIME: Duration = Duration::from_secs(3);
const TROUBLE_TIMEOUT: Duration = Duration::from_secs(20);

pub(super) fn find(invocation: &Invocation, name: &str) -> Result<MirrorView, Refusal> {
    let mut mirrors = invocation.partial_status(&[])?.mirrors;
    let Some(at) = mirrors.iter().position(|mirror| mirror.name == name) else {
        return Err(no_such_mirror(name, mirrors.iter().map(|mirror| mirror.name.as_str())));
    };
    Ok(mirrors.swap_remove(at))
}

/// How a change of role or a comparison stands.
pub(super) enum Stand<T = String> {
    /// It has ended, with this result.
    Ended(T),
    /// It goes on.
    Going,
    /// It goes on, but for this reason not now. The command gives up if that lasts.
    Held(String),
}

/// Tells `begun`, waits until `judge` says that the change has ended, and prints that.
pub(super) fn until(
    invocation: &Invocation,
    name: &str,
    begun: &Done,
    judge: impl Fn(Option<&MirrorView>) -> Result<Stand, Refusal>,
) -> anyhow::Result<()> {
    console::err(&begun.text);
    let text = poll(invocation, name, judge)?;
    // A program gets both texts, because the first says what was lost.
    let done = Done::of_cluster(if invocation.json { format!("{}\n{text}", begun.text) } else { text });
    invocation.print(&done, || render::done(&done))
}

/// Waits until `judge` has a result, and tells the progress meanwhile.
pub(super) fn poll<T>(
    invocation: &Invocation,
    name: &str,
    judge: impl Fn(Option<&MirrorView>) -> Result<Stand<T>, Refusal>,
) -> anyhow::Result<T> {
    let started = Instant::now();
    let mut moved = Instant::now();
    let mut progress = ProgressLine::default();
    loop {
        let view = invocation.partial_status(&[])?.mirrors.into_iter().find(|mirror| mirror.name == name);
        let now = match judge(view.as_ref())? {
            Stand::Ended(result) => return Ok(result),
            Stand::Held(why) if moved.elapsed() > TROUBLE_TIMEOUT => {
                return Err(RefusalKind::Uncertain
                    .with(format!("{why}. The cluster goes on trying; repeat the command to wait again"))
                    .into());
            }
            Stand::Held(why) => why,
            Stand::Going => {
                moved = Instant::now();
                view.map(|view| view.trouble.clone().unwrap_or_else(|| view.activity())).unwrap_or_default()
            }
        };
        if started.elapsed() > QUIET_TIME {
            progress.tell(&format!("mirror {name}: {now}"));
        }
        std::thread::sleep((started.elapsed() / 100).clamp(POLL_INTERVAL, QUIET_TIME));
    }
}

/// How a change stands that needs no far site.
pub(super) fn locally(view: &MirrorView) -> Stand {
    view.trouble.clone().map_or(Stand::Going, Stand::Held)
}

/// The refusal for a mirror that another command has changed or deleted meanwhile.
pub(super) fn overtaken(name: &str, view: Option<&MirrorView>) -> Refusal {
    let now = view
        .map_or_else(|| "it is deleted".into(), |view| format!("this site is now: {}", view.role.words()));
    Refusal::failed(format!("mirror {name} was changed meanwhile; {now}"))
}
