//! The load history of the last hour, for each volume and in total. It is in memory, and bounded to 360 points per
//! volume. Equal points in a row are kept once, so an idle volume takes next to nothing.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use blkrepl_api::StatusView;
use blkrepl_api::events::wall_ms;
use blkrepl_api::overview::Load;
use blkrepl_api::overview::load::Meter;
use serde::Serialize;

/// Time between two points.
pub(super) const STEP: Duration = Duration::from_secs(10);
/// Points of one curve.
const POINTS_MAX: usize = 360;

#[derive(Default)]
pub(super) struct History {
    meter: Meter,
    /// The time of each point. Monotonic, because the wall clock may be stepped.
    times: VecDeque<Instant>,
    all: Curve,
    /// For each volume id: the volume's last known primary, and its load curve.
    volumes: BTreeMap<String, (Option<String>, Curve)>,
}

#[derive(Default)]
struct Curve {
    /// Each point, with how often it comes in a row.
    runs: VecDeque<(Point, usize)>,
    /// The number of points in all runs.
    len: usize,
    /// The cached JSON, built for the first request after each sample.
    json: Option<Arc<str>>,
}

#[derive(PartialEq)]
struct Point {
    new_primary: bool,
    load: Option<Load>,
}

#[derive(Serialize)]
struct Shown {
    /// The names of a point's figures.
    figures: [&'static str; 8],
    /// Wall time, whether a primary changed since the point before, and the figures.
    points: Vec<(u64, bool, [Option<f32>; 8])>,
}

impl History {
    /// Adds a point to each curve, and forgets deleted volumes.
    pub(super) fn sample(&mut self, status: &StatusView, at: Instant) {
        if self.times.len() == POINTS_MAX {
            self.times.pop_front();
        }
        self.times.push_back(at);
        let loads = self.meter.read(status, at);
        let mut earlier = std::mem::take(&mut self.volumes);
        let mut any_new = false;
        for volume in &status.volumes {
            let (before, mut curve) = earlier.remove(&volume.id).unwrap_or_default();
            let new_primary = before.is_some() && volume.primary.is_some() && before != volume.primary;
            any_new |= new_primary;
            curve.push(Point { new_primary, load: loads.get(&volume.id).copied() });
            self.volumes.insert(volume.id.clone(), (volume.primary.clone().or(before), curve));
        }
        self.all.push(Point { new_primary: any_new, load: Load::sum(loads.into_values()) });
    }

    /// The load history, as JSON, of the volume with this id, or of all volumes together if `volume` is `None`.
    pub(super) fn json(&mut self, volume: Option<&str>) -> Option<Arc<str>> {
        let curve = match volume {
            Some(id) => &mut self.volumes.get_mut(id)?.1,
            None => &mut self.all,
        };
        if curve.json.is_none() {
            let now = Instant::now();
            let now_ms = wall_ms();
            let shown = |(point, at): (&Point, &Instant)| {
                let age_ms = u64::try_from(now.saturating_duration_since(*at).as_millis());
                let figures = point.load.map_or([None; 8], |load| load.figures());
                (now_ms.saturating_sub(age_ms.unwrap_or(u64::MAX)), point.new_primary, figures)
            };
            let points = curve.runs.iter().flat_map(|(point, count)| std::iter::repeat_n(point, *count));
            let times = self.times.iter().skip(self.times.len().saturating_sub(curve.len));
            let shown = Shown { figures: Load::NAMES, points: points.zip(times).map(shown).collect() };
            curve.json = serde_json::to_string(&shown).ok().map(Into::into);
        }
        curve.json.clone()
    }
}

impl Curve {
    fn push(&mut self, point: Point) {
        match self.runs.back_mut() {
            Some((last, count)) if *last == point => *count += 1,
            _ => self.runs.push_back((point, 1)),
        }
        match self.runs.front_mut() {
            _ if self.len < POINTS_MAX => self.len += 1,
            Some((_, count @ 2..)) => *count -= 1,
            _ => drop(self.runs.pop_front()),
        }
        self.json = None;
    }
}

#[cfg(test)]
mod tests {
    use blkrepl_api::Traffic;
    use blkrepl_api::fixture::{cluster, fail_over};
    use serde_json::Value;

    use super::*;

    #[test]
    fn an_hour_is_kept_with_its_failover_and_a_deleted_volume_is_forgotten() {
        let mut history = History::default();
        let mut status = cluster(2);
        let start = Instant::now();
        for step in 0..400 {
            if step == 390 {
                fail_over(&mut status);
            }
            let traffic = Some(Traffic { reads: u64::from(step) * 50, ..Traffic::default() });
            status.volumes.iter_mut().flat_map(|v| &mut v.replicas).for_each(|r| r.traffic = traffic);
            history.sample(&status, start + STEP * step);
        }
        let id = status.volumes[1].id.clone();
        for (volume, reads) in [(None, 20.0), (Some(id.as_str()), 10.0)] {
            let json = history.json(volume).unwrap();
            assert!(Arc::ptr_eq(&json, &history.json(volume).unwrap()), "it is made once");
            let points = serde_json::from_str::<Value>(&json).unwrap()["points"].as_array().unwrap().clone();
            assert_eq!((points.len(), points[0][2][0].as_f64()), (360, Some(reads)));
            let changes: Vec<_> = (0..360).filter(|at| points[*at][1] == true).collect();
            assert_eq!(changes, [350]);
        }
        status.volumes.pop();
        history.sample(&status, start + STEP * 400);
        assert_eq!((history.json(Some(&id)), history.volumes.len()), (None, 1));
    }
}
