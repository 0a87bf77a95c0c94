//! Compares the services of a mirror's two sites. Both sites come to the same result, from the same two outlines.

use blkrepl_api::mirrors::ServiceGap;
use blkrepl_cluster::mirrors::{Outline, OutlinedService};

/// The two sites of the mirror `name`.
pub(super) struct Sites<'a> {
    pub(super) name: &'a str,
    pub(super) source: &'a Outline,
    /// `None` if it tells nothing.
    pub(super) standby: Option<&'a Outline>,
    /// What a text calls the source and the standby.
    pub(super) called: [&'a str; 2],
}

/// The service of the other site that takes the place of `service`. The sites may have different names for it.
fn twin<'a>(service: &OutlinedService, other: &'a Outline) -> Option<&'a OutlinedService> {
    let on_same_volumes = other.services.iter().find(|far| !far.volumes.is_disjoint(&service.volumes));
    on_same_volumes.or_else(|| other.services.iter().find(|far| far.name == service.name))
}

/// Why `site` does not start its twin of the service `name`, and what to do about that.
fn hindrance(name: &str, twin: Option<&OutlinedService>, site: &str) -> Option<(String, String)> {
    let name = twin.map_or(name, |twin| &twin.name);
    let (why, advice) = match twin {
        None => ("does not have it", format!("describe it with `blkrepl service create {name}`")),
        Some(twin) if !twin.is_enabled => ("has it stopped", format!("type `blkrepl service start {name}`")),
        Some(twin) if !twin.has_node => {
            ("has no node that runs it", "start one of its nodes with [services] in node.toml".into())
        }
        Some(twin) if twin.is_suspended => ("has it paused, or is in maintenance mode", "end that".into()),
        Some(_) => return None,
    };
    Some((format!("{site} {why}"), format!("at {site}, {advice}")))
}

impl Sites<'_> {
    pub(super) fn gaps(&self) -> Vec<ServiceGap> {
        let of_source =
            self.source.services.iter().filter_map(|one| self.moved(one).or_else(|| self.unmatched(one)));
        let of_standby = self.standby.iter().flat_map(|site| &site.services).filter_map(|one| self.idle(one));
        let gap = |bars_switch| move |(text, advice)| ServiceGap { text, advice, bars_switch };
        of_source.map(gap(true)).chain(of_standby.map(gap(false))).collect()
    }

    /// A service of the source has gone to other volumes, and the mirror has not.
    fn moved(&self, service: &OutlinedService) -> Option<(String, String)> {
        let name = &service.name;
        let [source, standby] = self.called;
        let takes_over = |far: &OutlinedService| {
            let is_its = far.name == *name || service.has_served && twin(far, self.source).is_none();
            is_its && far.is_enabled && !far.volumes.is_empty()
        };
        let has_twin = self
            .standby
            .map_or(service.has_served && service.has_others, |site| site.services.iter().any(takes_over));
        let has_left_one = self.standby.and_then(|site| twin(service, site)).is_some_and(|far| {
            far.volumes.difference(&service.volumes).any(|key| self.source.keys().contains(key))
        });
        let text = if !service.is_bound && has_twin {
            format!(
                "service {name} uses none of the mirror's volumes at {source}, so after a switch it would run at both \
                 sites, with other data at {standby}"
            )
        } else if service.has_others && (has_left_one || self.source.service.as_ref() == Some(name)) {
            format!("service {name} uses volumes at {source} that the mirror does not send")
        } else {
            return None;
        };
        let advice = format!(
            "at {source}, `blkrepl mirror set {} --service {name}` mirrors the service's volumes; if the mirror has \
             the right ones, give them to the service with `blkrepl service set {name}`",
            self.name
        );
        Some((text, advice))
    }

    /// The standby would not take a service of the source over as it is.
    fn unmatched(&self, service: &OutlinedService) -> Option<(String, String)> {
        let name = &service.name;
        let [source, standby] = self.called;
        if !service.is_bound {
            return None;
        }
        let site = self.standby?;
        let twin = twin(service, site);
        if let Some(far) = twin.filter(|far| {
            far.volumes != service.volumes || far.has_others && !service.has_others && !far.is_enabled
        }) && (far.is_enabled || service.is_enabled)
        {
            let effect = match (far.is_enabled, far.is_bound) {
                (true, false) => "can run at both sites",
                (true, true) => "would run with other data after a switch or takeover",
                (false, _) => "would run nowhere after a switch or takeover",
            };
            let named = Some(site.names_for(service)).filter(|names| names.len() == service.volumes.len());
            let own = &far.name;
            let mend = match &named.unwrap_or_else(|| self.source.names_for(service))[..] {
                [only] if far.volumes.len() + usize::from(far.has_others) <= 1 => {
                    format!("type `blkrepl service set {own} --volume {only}`")
                }
                all => {
                    format!(
                        "give it the volumes [{}] with `blkrepl service set {own} --file FILE`",
                        all.join(", ")
                    )
                }
            };
            let when = if site.is_changing || site.keys() != self.source.keys() {
                "when the change has ended, "
            } else {
                ""
            };
            let advice = format!("at {standby}, {when}{mend}, and then `blkrepl service start {own}`");
            return Some((
                format!("service {name} {effect}: it has other volumes at {standby} than at {source}"),
                advice,
            ));
        }
        if !service.is_enabled {
            return None;
        }
        let (why, advice) = hindrance(name, twin, standby)?;
        Some((format!("service {name} would run nowhere after a switch or takeover: {why}"), advice))
    }

    /// The standby holds a service back that the source has not taken over. A later stop there is an operator's wish.
    fn idle(&self, service: &OutlinedService) -> Option<(String, String)> {
        let twin = twin(service, self.source);
        let is_missed =
            service.is_bound && service.is_enabled && !twin.is_some_and(|far| far.has_served && far.has_node);
        if !is_missed {
            return None;
        }
        let (why, advice) = hindrance(&service.name, twin, self.called[0])?;
        Some((format!("service {} runs nowhere: {why}", service.name), advice))
    }
}

#[cfg(test)]
mod tests {
    use blkrepl_cluster::mirrors::OutlinedVolume;

    use super::*;

    type Edit = fn(&mut Vec<OutlinedService>);

    fn site(has_served: bool, edit: Edit) -> Outline {
        let name = "pg".into();
        let volumes = [0].into();
        let is_bound = true;
        let is_enabled = true;
        let has_node = true;
        let mut services = vec![OutlinedService {
            name,
            volumes,
            is_bound,
            is_enabled,
            has_node,
            has_served,
            ..Default::default()
        }];
        edit(&mut services);
        let volumes = vec![OutlinedVolume {
            key: 0,
            name: "db".into(),
            size: 0,
            is_unfinished: false,
            guards: Default::default(),
        }];
        Outline { volumes, services, ..Outline::default() }
    }

    #[test]
    fn a_service_that_runs_nowhere_or_twice_is_named_with_the_cause() {
        let same: Edit = |_| {};
        let moved: Edit = |all| {
            all[0].volumes = [].into();
            all[0].is_bound = false;
            all[0].has_others = true;
        };
        let renamed: Edit = |all| all[0].name = "postgres".into();
        let stopped: Edit = |all| all[0].is_enabled = false;
        let cases: &[(Edit, Option<Edit>, &str, bool)] = &[
            (same, Some(same), "", false),
            (same, Some(renamed), "", false),
            (same, None, "", false),
            (stopped, Some(same), "", false),
            (stopped, Some(Vec::clear), "", false),
            (same, Some(Vec::clear), "B does not have it", true),
            (same, Some(stopped), "B has it stopped", true),
            (same, Some(|all| all[0].has_node = false), "B has no node", true),
            (same, Some(|all| all[0].is_suspended = true), "B has it paused", true),
            (same, Some(moved), "can run at both sites", true),
            (moved, Some(same), "would run at both sites", true),
            (moved, Some(renamed), "would run at both sites", true),
            (moved, None, "would run at both sites", true),
            (Vec::clear, Some(same), "runs nowhere: A does not have it", false),
            (
                |all| {
                    all[0].is_enabled = false;
                    all[0].has_served = false;
                },
                Some(same),
                "A has it stopped",
                false,
            ),
        ];
        for &(source, standby, words, bars) in cases {
            let source = &site(true, source);
            let standby = standby.map(|edit| site(false, edit));
            let gaps = Sites { name: "shop", source, standby: standby.as_ref(), called: ["A", "B"] }.gaps();
            let is_right = |gap: &ServiceGap| gap.text.contains(words) && gap.bars_switch == bars;
            assert_eq!(gaps.first().map(is_right), (!words.is_empty()).then_some(true), "{words}: {gaps:?}");
        }
    }
}
