//! Finds the devices of this machine that need an operator, for `health` and `doctor`. It opens no device.

use std::cell::LazyCell;
use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use blkrepl_api::devices::DeviceTrouble;
use blkrepl_api::health::FindingKind::{self, DeviceWaits, DeviceWarning, NoKeeper};

use crate::activation::LINK_DIR;
use crate::device::{self, DeviceId, Mapped};
use crate::front_end::progress;
use crate::mapped::{Mounts, record_of};
use crate::record::{self, RUN_DIR};

/// A failover, and the restart of a keeper, take less.
const LASTING_MIN: Duration = Duration::from_secs(10);
/// A keeper quotes every node, and every status carries the text.
const REASON_CHARS_MAX: usize = 600;

/// What one look has found of a device.
#[derive(Clone, Debug)]
pub struct Sign {
    /// What is wrong if the sign lasts.
    pub trouble: DeviceTrouble,
    /// The lineage that the device's volume should have, if that is known.
    pub lineage: Option<u128>,
    /// The device has requests, and has finished so many. That is wrong only if the number stays.
    pub stands_at: Option<u64>,
}

impl Sign {
    fn new(id: DeviceId, volume: &str, kind: FindingKind, what: &str, advice: &str) -> Self {
        let text = format!("/dev/{id} of volume {volume} {what:.REASON_CHARS_MAX$}");
        let trouble =
            DeviceTrouble { volume: volume.into(), kind: kind.word().into(), text, advice: advice.into() };
        Self { trouble, lineage: None, stands_at: None }
    }
}

/// Looks at all devices once.
pub fn signs() -> Vec<Sign> {
    let mounts = Mounts::new(blkrepl_host::mounts::everywhere);
    let lacks_keeper = keeper_check();
    let all = device::all().unwrap_or_default();
    let live = all.iter().filter(|it| !record::has_ended(Path::new(RUN_DIR), &it.identity));
    let signs = live.flat_map(|it| signs_of(it, &mounts, lacks_keeper(&it.identity.volume)));
    signs.chain(lost_by(&lacks_keeper)).collect()
}

/// The ublk devices that no keeper can take over, because their entry is lost.
pub fn lost() -> impl Iterator<Item = Sign> {
    lost_by(keeper_check())
}

fn lost_by(lacks_keeper: impl Fn(&str) -> bool) -> impl Iterator<Item = Sign> {
    let is_lost = move |(id, volume): &(DeviceId, String)| {
        matches!(device::identity(*id), Ok(None)) && lacks_keeper(volume)
    };
    ublk_links().filter(is_lost).map(|(id, volume)| {
        let advice =
            format!("stop its users if you can, run `blkrepl unmap {volume} --force`, and map it again");
        Sign::new(id, &volume, NoKeeper, "has no keeper, and its files in /run are lost", &advice)
    })
}

/// Returns a function that is true for a volume which is known to have no keeper.
fn keeper_check() -> impl Fn(&str) -> bool {
    let announced = LazyCell::new(record::announced);
    move |volume| {
        record::is_abandoned(Path::new(RUN_DIR), volume)
            .unwrap_or_else(|| announced.as_ref().is_some_and(|it| !it.contains(volume)))
    }
}

fn signs_of(mapped: &Mapped, mounts: &Mounts, lacks_keeper: bool) -> Vec<Sign> {
    let record = record_of(mapped, mounts);
    let volume = &mapped.identity.volume;
    let lineage = (!record.outdated && !device::is_snapshot(volume)).then_some(mapped.identity.lineage);
    let sign =
        |kind, what: &str, advice| Sign { lineage, ..Sign::new(mapped.id, volume, kind, what, advice) };
    if lacks_keeper {
        let advice = "repeat `blkrepl map`, or `blkrepl volume activate` for a guest; you need not unmount";
        return vec![sign(
            NoKeeper,
            "has no keeper, so it stops at the next failover, or has stopped",
            advice,
        )];
    }
    let see_all = "`blkrepl mapped` has the whole text for each device";
    let waits =
        record.waiting.map(|why| sign(DeviceWaits, &format!("waits: {why}"), see_all)).or_else(|| {
            let done = progress(mapped.id).filter(|it| it.in_flight > 0)?.done;
            let advice =
                "`kill -9` its keeper (see `blkrepl mapped`), and start it again; then check the disks";
            Some(Sign { stands_at: Some(done), ..sign(DeviceWaits, "gets no answers", advice) })
        });
    let warns = record.warning.map(|why| sign(DeviceWarning, &format!("has a warning: {why}"), see_all));
    waits.into_iter().chain(warns).collect()
}

/// The ublk devices that have a link, which names their volume even if their entry is lost.
fn ublk_links() -> impl Iterator<Item = (DeviceId, String)> {
    fs::read_dir(LINK_DIR).into_iter().flatten().flatten().filter_map(|link| {
        let id = device::parse_node(link.path().canonicalize().ok()?.to_str()?).ok()?;
        (!id.via.is_nbd()).then_some((id, link.file_name().into_string().ok()?))
    })
}

/// Since when every look has found each sign.
#[derive(Debug, Default)]
pub struct SignAges(BTreeMap<(String, String, Option<u64>), Instant>);

impl SignAges {
    /// Takes the signs of the next look, and returns those that have lasted.
    pub fn lasting(&mut self, signs: Vec<Sign>, now: Instant) -> Vec<DeviceTrouble> {
        let before = std::mem::take(&mut self.0);
        let has_lasted = |sign: &Sign| {
            let key = (sign.trouble.volume.clone(), sign.trouble.kind.clone(), sign.stands_at);
            let since = before.get(&key).copied().unwrap_or(now);
            self.0.insert(key, since);
            now >= since + LASTING_MIN
        };
        signs.into_iter().filter(has_lasted).map(|sign| sign.trouble).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sign_lasts_while_every_look_finds_it_without_progress() {
        let mut ages = SignAges::default();
        let mut now = Instant::now();
        let looks = [Some(1), Some(2), Some(3), Some(3), Some(3), None, Some(3)];
        let found = looks.map(|stands_at| {
            now += LASTING_MIN / 2;
            let sign =
                Sign { stands_at, ..Sign::new(DeviceId::nbd(0), "db", DeviceWaits, &format!("{now:?}"), "") };
            ages.lasting(Vec::from_iter(stands_at.map(|_| sign)), now).len()
        });
        assert_eq!(found, [0, 0, 0, 0, 1, 0, 0]);
    }
}
