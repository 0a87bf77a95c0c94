//! The keys of the tables `[backup.NAME]` and `[mirror.NAME]`, for reading and for printing.

use std::path::Path;

use anyhow::{Result, bail};
use blkrepl_api::backups::place_of;
use blkrepl_api::checksums::parse_switch;
use blkrepl_api::plans::{self, Cycle, PlanSettings, PlanSpec};
use blkrepl_api::size::{exact_size, parse_rate};
use blkrepl_api::time::{exact_span, parse_interval};
use blkrepl_api::when::parse_time_of_day;
use blkrepl_host::remote_place::check_local;
use toml::Value;

use super::Mirror;
use super::read::{names, read_labels, text, unknown};

/// Every key of a table; `None` for a default.
pub(crate) type Keys = Vec<(&'static str, Option<Value>)>;

fn period(seconds: Option<u64>) -> Option<Value> {
    seconds.map(|seconds| exact_span(seconds).into())
}

/// The keys are named like the flags of `backup plan`.
pub(crate) fn plan_keys(PlanSpec { service, volumes, labels, settings }: &PlanSpec) -> Keys {
    let PlanSettings { to, every_s, at_s, keep, full_every_s, check_every_s, rate, freeze, no_compress } =
        settings;
    vec![
        ("service", service.clone().map(Value::from)),
        ("volumes", (!volumes.is_empty()).then(|| volumes.clone().into())),
        ("label", (!labels.is_empty()).then(|| labels.clone().into())),
        ("to", Some(to.clone().into())),
        ("every", period(*every_s)),
        ("at", (*at_s > 0).then(|| plans::time_of_day(*at_s).into())),
        ("keep", keep.as_ref().map(|keep| keep.to_string().into())),
        ("full_every", period(*full_every_s)),
        ("check_every", period(*check_every_s)),
        ("rate", (*rate > 0).then(|| exact_size(*rate).into())),
        ("freeze", freeze.then(|| true.into())),
        ("no_compress", no_compress.then(|| true.into())),
    ]
}

/// The periods of a plan as they are written, by key. Only the whole plan shows whether their unit makes sense.
type Cycles = Vec<(&'static str, Cycle)>;

pub(super) fn set_of_plan((plan, cycles): &mut (PlanSpec, Cycles), key: &str, value: &Value) -> Result<()> {
    let settings = &mut plan.settings;
    let text = text(value);
    match key {
        "service" => plan.service = Some(text),
        "volumes" => plan.volumes = names(value)?,
        "label" | "labels" => read_labels(&mut plan.labels, "", value)?,
        "to" => {
            // `place_of` would take //server/share for a local path. A plan refuses all other remote places.
            if text.starts_with('/') {
                check_local(Path::new(&text))?;
            }
            settings.to = place_of(&text);
        }
        "every" => settings.every_s = Some(plans::parse_every(&text)?),
        "at" => settings.at_s = parse_time_of_day(&text)?,
        "keep" => settings.keep = plans::parse_keep(&names(value).map_or(text, |rules| rules.join(",")))?,
        "full_every" => {
            let cycle = Cycle::parse_or_off(&text)?;
            settings.full_every_s = cycle.unless_off();
            cycles.push(("full_every", cycle));
        }
        "check_every" => {
            let cycle = Cycle::parse(&text)?;
            settings.check_every_s = Some(cycle.seconds());
            cycles.push(("check_every", cycle));
        }
        "rate" => settings.rate = parse_rate(&text)?,
        "freeze" => settings.freeze = parse_switch(&text)?,
        "no_compress" => settings.no_compress = parse_switch(&text)?,
        _ => bail!(unknown(plan_keys(plan).into_iter().map(|(key, _)| key))),
    }
    Ok(())
}

pub(super) fn mirror_keys(
    Mirror { service, volumes, is_standby, every_s, alert_after_s, rate }: &Mirror,
) -> Keys {
    vec![
        ("service", service.clone().map(Value::from)),
        ("volumes", (!volumes.is_empty()).then(|| volumes.clone().into())),
        ("standby", is_standby.then(|| true.into())),
        ("every", period(*every_s)),
        ("alert_after", period(*alert_after_s)),
        ("rate", (*rate > 0).then(|| exact_size(*rate).into())),
    ]
}

pub(super) fn set_of_mirror(mirror: &mut Mirror, key: &str, value: &Value) -> Result<()> {
    let text = text(value);
    match key {
        "service" => mirror.service = Some(text),
        "volumes" => mirror.volumes = names(value)?,
        "standby" => mirror.is_standby = parse_switch(&text)?,
        "every" => mirror.every_s = Some(parse_interval(&text, 1)?).filter(|every| *every != Mirror::EVERY_S),
        "alert_after" => mirror.alert_after_s = Some(parse_interval(&text, 2)?),
        "rate" => mirror.rate = parse_rate(&text)?,
        _ => bail!(unknown(mirror_keys(mirror).into_iter().map(|(key, _)| key))),
    }
    Ok(())
}
