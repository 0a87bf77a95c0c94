//! The parts of a bundle that the node provides. Replies are redacted as for a user with read-only access.

use std::path::{Path, PathBuf};
use std::time::Duration;

use blkrepl_api::client::ask;
use blkrepl_api::events::EventRecord;
use blkrepl_api::facts::Survey;
use blkrepl_api::health::FEW_VOLUMES_MAX;
use blkrepl_api::overview::Overview;
use blkrepl_api::overview::load::Loads;
use blkrepl_api::{
    Refusal, RefusalKind, Reply, Secrets, StatusView, health, render, request, snapshots, why,
};
use blkrepl_host::config::{self, CONFIG_DEFAULT};
use blkrepl_membership::access::redact::clean_event;
use blkrepl_membership::access::secrets::without as without_secrets;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::archive::Bundle;
use super::secrets;
use crate::commands::cluster_file::present::Present;
use crate::commands::doctor;
use crate::run::Invocation;
use crate::version;

/// Timeout for an answer. A node that lets it pass for its status is not asked again.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(30);
/// Most requests at once. Each may have to wait for nodes that are away.
const REQUESTS_MAX: usize = 16;

/// Gathers what the node knows. Returns the path of the config file that it runs with.
pub(super) fn gather(bundle: &mut Bundle, socket: &Path, config_file: Option<&Path>) -> Option<PathBuf> {
    let file = config_file.unwrap_or(Path::new(CONFIG_DEFAULT));
    let config = (config_file.is_some() || file.exists()).then(|| config::load(file));
    let status_at = |socket: &Path| ask(socket, &request::Status {}, ANSWER_TIMEOUT).map_err(Refusal::from);
    let mut status = status_at(socket);
    let mut socket = socket.to_owned();
    // As `doctor` does, try the socket that the config names.
    if let (Err(Refusal { kind: RefusalKind::Unreachable, .. }), Some(Ok(config))) = (&status, &config) {
        socket = config.admin.clone();
        status = status_at(&config.admin);
    }
    let survey = status.and_then(|status| cleaned(Secrets::InStatus, &status)).and_then(|status| {
        of_node(bundle, &socket, &status);
        let survey = ask(&socket, &request::Doctor {}, ANSWER_TIMEOUT * 2)?;
        Ok(Survey { status: cleaned(Secrets::InStatus, &survey.status)?, ..survey })
    });
    let mut versions = format!("this program: {}\n", version::line());
    let mut running_with = None;
    match &survey {
        Ok(Survey { status, nodes, unexamined, .. }) => {
            versions += &format!("feature level of the cluster: {}\n", status.feature_level);
            versions.extend(
                nodes.iter().map(|n| format!("{}: {}, Linux {}\n", n.node, n.version, n.kernel.release)),
            );
            unexamined.keys().for_each(|node| bundle.miss(&format!("facts of {node}"), "see doctor.txt"));
            let here = nodes.iter().find(|facts| facts.node == status.asked);
            running_with = here.and_then(|facts| Some(facts.config.as_ref()?.file.clone()));
        }
        Err(why) if bundle.has("status.txt") => bundle.miss("facts of the other nodes", why),
        Err(why) => {
            bundle.miss("status, health, why, history, events, cluster.toml and all about other nodes", why)
        }
    }
    bundle.add("versions.txt", versions);
    match doctor::judged(survey, config) {
        Ok((text, json)) => {
            bundle.add("doctor.txt", text);
            bundle.add_json("doctor.json", &json);
        }
        Err(why) => bundle.miss("doctor.txt", why),
    }
    running_with
}

fn of_node(bundle: &mut Bundle, socket: &Path, status: &StatusView) {
    bundle.add("status.txt", render::status(status));
    bundle.add_json("status.json", status);
    bundle.add("health.txt", health::report(status));
    match Present::ask(&Invocation::new(socket.into(), false)) {
        Ok(Present { setup, no_quorum, .. }) => {
            if let Some(why) = no_quorum {
                bundle.miss("a quorum, so what this node knows of the cluster may be out of date", why);
            }
            let text = secrets::cluster_file(&setup, &mut bundle.scrubber);
            bundle.add("cluster.toml", text);
        }
        Err(why) => bundle.miss("cluster.toml", why),
    }
    let history = ask(socket, &request::History { after: 0 }, ANSWER_TIMEOUT);
    bundle.try_add("history.txt", history.map(|history| lines(history.events)));
    if status.volumes.iter().any(|volume| volume.snapshots.is_some()) {
        let points = ask(socket, &request::SnapshotList { volume: None }, ANSWER_TIMEOUT);
        bundle.try_add("snapshots.txt", points.map(|points| snapshots::text::list(&points)));
    }
    // The overview has trouble first.
    let overview = Overview::of(status, &Loads::new());
    let volumes = overview.volumes.iter().take(FEW_VOLUMES_MAX).map(|volume| volume.name.as_str()).collect();
    if let more @ 1.. = overview.volumes.len().saturating_sub(FEW_VOLUMES_MAX) {
        bundle.miss(&format!("why of {more} more volumes"), "only those with the most trouble are explained");
    }
    each(bundle, "why", volumes, |volume| {
        Ok(why::render(&ask(socket, &request::Why { volume: volume.into(), node: None }, ANSWER_TIMEOUT)?))
    });
    // The cluster does not list the asked node until it is formed.
    let others = status.nodes.iter().map(|node| node.name.as_str()).filter(|node| *node != status.asked);
    each(bundle, "events", others.chain([status.asked.as_str()]).collect(), |node| {
        Ok(lines(if node == status.asked {
            ask(socket, &request::Events { after: 0, follow: false }, ANSWER_TIMEOUT)?
        } else {
            ask(socket, &request::EventsOf { node: node.into() }, ANSWER_TIMEOUT)?
        }))
    });
}

fn lines(events: Vec<EventRecord>) -> String {
    events.into_iter().map(|event| render::event(&clean_event(event)) + "\n").collect()
}

/// Adds the file `DIR/NAME.txt` for each name.
fn each(
    bundle: &mut Bundle,
    dir: &str,
    names: Vec<&str>,
    text: impl Fn(&str) -> Result<String, Refusal> + Sync,
) {
    for names in names.chunks(REQUESTS_MAX) {
        std::thread::scope(|scope| {
            let text = &text;
            let asked: Vec<_> = names
                .iter()
                .map(|name| std::thread::Builder::new().spawn_scoped(scope, move || text(name)))
                .collect();
            for (name, thread) in names.iter().zip(asked) {
                let answer = thread.ok().and_then(|thread| thread.join().ok());
                bundle.try_add(&format!("{dir}/{name}.txt"), answer.unwrap_or_else(|| text(name)));
            }
        });
    }
}

/// A reply as a user with read-only access gets it.
fn cleaned<T: Serialize + DeserializeOwned>(secrets: Secrets, reply: &T) -> Result<T, Refusal> {
    match without_secrets(secrets, Reply::Ok(serde_json::to_value(reply).map_err(Refusal::failed)?)) {
        Reply::Ok(value) => serde_json::from_value(value).map_err(Refusal::failed),
        Reply::Error(refusal) => Err(refusal.into()),
    }
}
