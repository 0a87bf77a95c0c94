//! What a run leaves out. `BLKREPL_SWITCHES` has names with a sign, such as `-mirror,-faults,+power_cut`.
//!
//! Each feature, each play and each fault has a switch of its name. `plays` and `faults` stand for all of their kind.

use std::collections::BTreeSet;

use anyhow::{Result, bail, ensure};

const FEATURES: [&str; 3] = ["checksums", "snapshots", "mirror"];

/// The names of what is on.
#[derive(Clone, Debug)]
pub(crate) struct Switches(BTreeSet<&'static str>);

impl Switches {
    pub(super) fn parse(text: &str, plays: &[&'static str], faults: &[&'static str]) -> Result<Self> {
        let all = [&FEATURES[..], plays, faults].concat();
        let mut on: BTreeSet<_> = all.iter().copied().collect();
        for word in text.split([',', ' ']).filter(|word| !word.is_empty()) {
            let name = word.trim_start_matches(['+', '-']);
            ensure!(name != word, "BLKREPL_SWITCHES: write +{name} or -{name}");
            let names = match (name, all.iter().find(|known| **known == name)) {
                ("plays", _) => plays,
                ("faults", _) => faults,
                (_, Some(known)) => std::slice::from_ref(known),
                (_, None) => {
                    let [features, plays, faults] =
                        [&FEATURES[..], plays, faults].map(|names| names.join(", "));
                    bail!(
                        "BLKREPL_SWITCHES: no switch is called {name}. The features: {features}. The `plays`: {plays}. \
                         The `faults`: {faults}"
                    )
                }
            };
            on.retain(|name| !names.contains(name));
            if word.starts_with('+') {
                on.extend(names.iter());
            }
        }
        // A mirror rests on snapshots.
        if !on.contains("snapshots") {
            on.remove("mirror");
        }
        Ok(Self(on))
    }

    pub(crate) fn is_on(&self, name: &str) -> bool {
        self.0.contains(name)
    }

    /// Whether a play or a fault is on, and the features that it needs.
    pub(super) fn allow(&self, name: &str, needs: &[&str]) -> bool {
        self.is_on(name) && needs.iter().all(|feature| self.is_on(feature))
    }
}

#[test]
fn switches_apply_in_their_order_and_a_wrong_name_is_refused() -> Result<()> {
    let parse = |text| Switches::parse(text, &["drain"], &["kill", "pause", "rot_at_standby"]);
    let on = |text| parse(text).map(|switches| Vec::from_iter(switches.0).join(" "));
    assert_eq!(on("")?, "checksums drain kill mirror pause rot_at_standby snapshots");
    assert_eq!(on("-faults,+rot_at_standby -snapshots")?, "checksums drain rot_at_standby");
    assert!(parse("-kil").is_err_and(|error| error.to_string().contains("kill, pause")));
    assert!(parse("kill").is_err());
    Ok(())
}
