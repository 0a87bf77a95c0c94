//! Backup plans, as `backup plan` takes and shows them.

use blkrepl_cluster::plans::BackupPlan;
pub use blkrepl_cluster::plans::{CHECK_INTERVAL_S, EVERY_S, PlanSettings, backup_interval};
use blkrepl_cluster::{ClusterState, Mistake, Retention};
use serde::de::Error;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::{Map, Value};

use crate::backups::{groups_here, is_suspended};
use crate::keywords::is_off;
use crate::labels::{self, Labels};
use crate::protection::is_in_future;
use crate::refusal::Refusal;
use crate::size::bytes;
use crate::table::table;
use crate::time::{exact_span, parse_interval, parse_period, span};

/// Most files in a chain of backups. The next backup after that is a full image.
pub const CHAIN_MAX: usize = 64;
/// The seconds for which a changed rule spares the backups that the former rule keeps.
pub const GRACE_S: u64 = 86_400;

/// What an operator asks of a plan. Exactly one of `service`, `volumes` and `labels` is set.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default)]
pub struct PlanSpec {
    /// The service whose volumes the plan follows.
    pub service: Option<String>,
    /// Names of volumes.
    pub volumes: Vec<String>,
    /// The plan covers each volume that has all these labels.
    pub labels: Labels,
    /// Where to, how often, and what to keep.
    #[serde(flatten)]
    pub settings: PlanSettings,
}

/// Reads the plan of a request. serde cannot refuse the unknown fields of a flattened struct, and a misspelt `keep`
/// would keep all backups. The fields of a [`PlanView`] are allowed, so that a program may send back what it has read.
pub(crate) fn strictly<'de, D: Deserializer<'de>>(from: D) -> Result<PlanSpec, D::Error> {
    let given = Value::deserialize(from)?;
    let spec = PlanSpec::deserialize(&given).map_err(D::Error::custom)?;
    let view = PlanView {
        name: String::new(),
        spec,
        mark: String::new(),
        groups: Vec::new(),
        trouble: None,
        consent: None,
        former: vec![String::new()],
    };
    let known = serde_json::to_value(&view).map_err(D::Error::custom)?;
    match given.as_object().into_iter().flat_map(Map::keys).find(|field| known.get(field).is_none()) {
        Some(field) => Err(D::Error::custom(format!("unknown field `{field}` in `plan`"))),
        None => Ok(view.spec),
    }
}

/// One plan.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct PlanView {
    /// Its name.
    pub name: String,
    /// What the operator has asked for.
    #[serde(flatten)]
    pub spec: PlanSpec,
    /// What the mark in its target says.
    pub mark: String,
    /// Its directories.
    pub groups: Vec<GroupView>,
    /// Why no node could work on the plan at its last turn.
    pub trouble: Option<String>,
    /// When an operator has agreed that the present rule removes backups at once, in seconds since 1970.
    #[serde(default)]
    pub consent: Option<u64>,
    /// The names that it had before `apply` renamed it; absent if it had none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub former: Vec<String>,
}

/// Volumes that a plan backs up at one instant, to one directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct GroupView {
    /// The directory.
    pub place: String,
    /// Names of the volumes.
    pub volumes: Vec<String>,
    /// A volume is unfinished, or this site is not the source of its mirror.
    pub is_suspended: bool,
    /// The newest whole backup that has all of them, in seconds since 1970.
    pub last: Option<u64>,
    /// Why the last run has failed.
    pub failure: Option<String>,
}

/// True if a plan has to make a backup at the time `now`, when its newest one is of the time `last`.
pub fn is_due(settings: &PlanSettings, last: Option<u64>, now: u64) -> bool {
    last.is_none_or(|last| last < settings.last_due(now) || is_in_future(last, now))
}

impl PlanSpec {
    /// What the cluster state says of a plan.
    pub fn of(state: &ClusterState, plan: &BackupPlan) -> Self {
        let names = plan.volumes.iter().filter_map(|id| Some(state.volumes.get(id)?.name.clone()));
        let volumes = if plan.service.is_none() { names.collect() } else { Default::default() };
        let freeze = plan.settings.freeze && crate::schedules::can_freeze(state, &volumes);
        Self {
            service: plan.service.clone(),
            volumes,
            labels: plan.labels.clone(),
            settings: PlanSettings {
                full_every_s: plan.settings.full_every(),
                freeze,
                ..plan.settings.clone()
            },
        }
    }

    /// Checks what can be checked without the cluster.
    ///
    /// # Errors
    /// Says what is wrong.
    pub fn check(&self) -> Result<(), Mistake> {
        let named = [self.service.is_some(), !self.volumes.is_empty(), !self.labels.is_empty()];
        if named.into_iter().filter(|is_named| *is_named).count() != 1 {
            return Err(Mistake::new(
                &["service", "volumes"],
                "a plan needs exactly one of `service`, `volumes` and `label`",
            ));
        }
        self.settings.check()
    }

    /// What the plan covers, such as "service db".
    pub fn subject(&self) -> String {
        match &self.service {
            Some(service) => format!("service {service}"),
            None if self.labels.is_empty() => self.volumes.join(","),
            None => format!("label {}", labels::text(&self.labels)),
        }
    }

    /// How often it backs up, such as "1d at 02:00 UTC".
    pub fn rhythm(&self) -> String {
        let every = self.settings.interval();
        let at = self.settings.at_s;
        let at = (at > 0 || every >= 86_400).then(|| format!(" at {} UTC", time_of_day(at)));
        exact_span(every) + &at.unwrap_or_default()
    }

    /// When it writes full images, how often it checks, and how fast it reads.
    pub fn upkeep(&self) -> String {
        let full = match self.settings.full_every() {
            Some(seconds) => format!("every {}", exact_span(seconds)),
            None => format!("when a chain has {CHAIN_MAX} files"),
        };
        let check = exact_span(self.settings.check_every_s.unwrap_or(CHECK_INTERVAL_S));
        let rate = match self.settings.rate {
            0 => "no limit on the rate".into(),
            rate => format!("at most {}/s", bytes(rate)),
        };
        format!("a full image {full}, a check every {check}, {rate}")
    }

    /// Two lines with all that it does. The verbs are such as "backs up" and "keeps".
    pub fn summary(&self, backs_up: &str, keeps: &str) -> String {
        let to = &self.settings.to;
        format!(
            "{backs_up} {} to {to} every {}, and {keeps} {}\n{}",
            self.subject(),
            self.rhythm(),
            self.kept(),
            self.upkeep()
        )
    }

    /// What it keeps, such as "7x1d" or "all".
    pub fn kept(&self) -> String {
        self.settings.keep.as_ref().map_or_else(|| "all".into(), ToString::to_string)
    }
}

/// Reads a retention, or `all`.
///
/// # Errors
/// The text is neither.
pub fn parse_keep(text: &str) -> Result<Option<Retention>, Refusal> {
    Ok(Retention::parse_or_all(text)?)
}

/// The least time between two backups that needs no unit, in seconds. A smaller number may be meant as hours or days.
pub const BARE_EVERY_MIN: u64 = 60;

/// Reads the time between two backups, in seconds. The caller checks it against [`EVERY_S`].
///
/// # Errors
/// The text is no time, or a number below [`BARE_EVERY_MIN`].
pub fn parse_every(text: &str) -> Result<u64, Refusal> {
    parse_interval(text, BARE_EVERY_MIN)
}

/// How often backups get a full image, or are checked, as an operator has written it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Cycle {
    seconds: u64,
    /// The only unit is `m`, which people write for minutes and for months.
    has_unit_m: bool,
}

impl Cycle {
    /// Reads a period.
    ///
    /// # Errors
    /// The text is no time with a unit.
    pub fn parse(text: &str) -> Result<Self, Refusal> {
        if is_off(text) {
            return Err(Refusal::invalid("this cannot be turned off; give a time of up to 366d"));
        }
        let has_unit_m =
            text.trim().strip_suffix('m').is_some_and(|count| count.trim().parse::<f64>().is_ok());
        Ok(Self { seconds: parse_period(text)?, has_unit_m })
    }

    /// Reads a period, or a word for off.
    ///
    /// # Errors
    /// The text is neither.
    pub fn parse_or_off(text: &str) -> Result<Self, Refusal> {
        if is_off(text) { Ok(Self { seconds: 0, has_unit_m: false }) } else { Self::parse(text) }
    }

    /// The period; 0 is off.
    pub fn seconds(self) -> u64 {
        self.seconds
    }

    /// The period, unless it is off.
    pub fn unless_off(self) -> Option<u64> {
        (self.seconds > 0).then_some(self.seconds)
    }

    /// Checks the unit of the flag or key `name` against the time from one backup to the next.
    ///
    /// # Errors
    /// The unit is `m`, and minutes make no sense for backups that are so far apart.
    pub fn check(self, name: &str, interval_s: u64) -> Result<(), Refusal> {
        if !self.has_unit_m || self.seconds == 0 || self.seconds >= interval_s {
            return Ok(());
        }
        let count = self.seconds as f64 / 60.0;
        Err(Refusal::invalid(format!(
            "{name} {count}m is less than the {} between two backups; write {count}mo for months, or {count}min for \
             minutes",
            exact_span(interval_s)
        )))
    }
}

/// Seconds since midnight as `02:00`.
pub fn time_of_day(seconds: u64) -> String {
    format!("{:02}:{:02}", seconds / 3600, seconds / 60 % 60)
}

/// The flags of `backup plan` that give these settings, apart from `--to`. Each has a space before it.
pub fn flags(settings: &PlanSettings) -> String {
    let PlanSettings { to: _, every_s, at_s, keep, full_every_s, check_every_s, rate, freeze, no_compress } =
        settings;
    let values = [
        ("every", every_s.map(exact_span)),
        ("at", (*at_s > 0).then(|| time_of_day(*at_s))),
        ("keep", keep.as_ref().map(ToString::to_string)),
        ("full-every", full_every_s.map(exact_span)),
        ("check-every", check_every_s.map(exact_span)),
        ("rate", (*rate > 0).then(|| crate::size::exact_size(*rate))),
    ];
    let mut text = String::from_iter(
        values.into_iter().filter_map(|(flag, value)| Some(format!(" --{flag} {}", value?))),
    );
    text.extend(freeze.then_some(" --freeze"));
    text.extend(no_compress.then_some(" --no-compress"));
    text
}

impl PlanView {
    /// The view of a plan in a cluster state.
    pub fn of(state: &ClusterState, name: &str, plan: &BackupPlan) -> Self {
        let groups = groups_here(state, plan).into_iter().map(|(place, volumes)| {
            let targets = || volumes.iter().map(|volume| state.backups.get(&volume.id)?.by_place.get(&place));
            let is_common =
                |time: &u64| targets().all(|target| target.is_some_and(|it| it.holding.times.contains(time)));
            GroupView {
                volumes: volumes.iter().map(|volume| volume.name.clone()).collect(),
                is_suspended: volumes.iter().any(|volume| is_suspended(state, volume)),
                last: targets()
                    .next()
                    .flatten()
                    .and_then(|first| first.holding.times.iter().copied().rfind(is_common)),
                failure: targets().find_map(|target| Some(target?.failed.as_ref()?.why.clone())),
                place: place.clone(),
            }
        });
        let trouble = plan.trouble.as_ref().map(|trouble| trouble.why.clone());
        Self {
            name: name.into(),
            spec: PlanSpec::of(state, plan),
            mark: plan.mark.clone(),
            groups: groups.collect(),
            trouble,
            consent: plan.consent,
            former: plan.former.clone(),
        }
    }

    /// The groups that can be backed up now.
    pub fn active(&self) -> impl Iterator<Item = &GroupView> {
        self.groups.iter().filter(|group| !group.is_suspended)
    }
}

/// The plans as a table, and below it their failures. `now` is in seconds since 1970.
pub fn list(plans: &[PlanView], now: u64) -> String {
    if plans.is_empty() {
        return "There is no backup plan; `blkrepl backup plan SERVICE --to DIR --keep 7x1d,4x1w` makes one.\n".into();
    }
    let row = |plan: &PlanView| {
        let last = match plan.active().map(|group| group.last).min() {
            Some(Some(last)) => format!("{} ago", span(now.saturating_sub(last))),
            Some(None) => "none yet".into(),
            None if plan.groups.is_empty() => "no volume has the label".into(),
            None => "waits: standby or unfinished".into(),
        };
        let spec = &plan.spec;
        vec![plan.name.clone(), spec.subject(), spec.settings.to.clone(), spec.rhythm(), spec.kept(), last]
    };
    let mut text =
        table(&["PLAN", "OF", "TO", "EVERY", "KEEP", "LAST BACKUP"], &Vec::from_iter(plans.iter().map(row)));
    for plan in plans {
        let why = plan.active().find_map(|group| plan.trouble.as_ref().or(group.failure.as_ref()));
        text.extend(why.map(|why| format!("plan {} has failed: {why}\n", plan.name)));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_unit_m_is_refused_where_minutes_make_no_sense() {
        let check = |text, interval| Cycle::parse_or_off(text).unwrap().check("--full-every", interval);
        assert_eq!(
            check("1m", 86_400).unwrap_err().text,
            "--full-every 1m is less than the 1d between two backups; write 1mo for months, or 1min for minutes"
        );
        assert!(check("1.5m", 86_400).unwrap_err().text.contains("write 1.5mo"));
        for (text, interval) in
            [("1min", 86_400), ("1mo", 86_400), ("30m", 600), ("1h30m", 86_400), ("0m", 60)]
        {
            assert_eq!(check(text, interval), Ok(()), "{text}");
        }
    }

    #[test]
    fn a_plan_whose_service_is_gone_is_listed_as_one_that_can_be_made_again() {
        let state = blkrepl_cluster::fixture::Cluster::pair().state;
        let settings = PlanSettings { freeze: true, ..Default::default() };
        let plan =
            BackupPlan { volumes: state.volumes.keys().copied().collect(), settings, ..Default::default() };
        assert!(!PlanSpec::of(&state, &plan).settings.freeze);
    }

    #[test]
    fn a_request_may_repeat_a_listed_plan_but_not_misspell_a_field() {
        let listed =
            serde_json::json!({"name": "p", "mark": "m", "groups": [], "volumes": ["db"], "keep": "7x1d"});
        assert_eq!(strictly(listed).unwrap().kept(), "7x1d");
        let why = strictly(serde_json::json!({"volumes": ["db"], "kep": "7x1d"})).unwrap_err();
        assert_eq!(why.to_string(), "unknown field `kep` in `plan`");
    }

    #[test]
    fn a_plan_says_its_upkeep_and_a_period_of_zero_is_off() {
        let upkeep = |settings| PlanSpec { settings, ..PlanSpec::default() }.upkeep();
        assert_eq!(
            upkeep(PlanSettings { full_every_s: Some(0), ..PlanSettings::default() }),
            "a full image when a chain has 64 files, a check every 7d, no limit on the rate"
        );
        let full_every_s = Cycle::parse("1mo").unwrap().unless_off();
        assert_eq!(
            upkeep(PlanSettings {
                full_every_s,
                check_every_s: Some(3600),
                rate: 1 << 20,
                ..PlanSettings::default()
            }),
            "a full image every 1month, a check every 1h, at most 1 MiB/s"
        );
    }
}
