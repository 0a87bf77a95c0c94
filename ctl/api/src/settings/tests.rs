//! Tests that hold for every row of the table.

use std::time::Duration;

use blkrepl_cluster::Level;
use blkrepl_core::types::VolumeSettings;
use clap::Parser;
use serde_json::json;

use super::*;
use crate::VolumeSpec;

#[derive(Parser)]
struct Flags {
    #[command(flatten)]
    spec: VolumeSpec,
}

/// Settings and options of which none has its default.
fn unusual() -> (SettingsView, OptionsView) {
    let settings = SettingsView {
        peer_timeout_ms: 2500,
        disk_timeout_ms: 61_000,
        intent_regions_max: 64,
        resync_window_bytes: 12_288,
        resync_latency_ms: 3,
    };
    (settings, OptionsView { restore_after_s: 1800, follow_writer: true, sharing: SharingWord::Shared })
}

fn initial() -> (SettingsView, OptionsView) {
    (VolumeSettings::default().into(), OptionsView::default())
}

#[test]
fn a_flag_and_a_key_read_what_is_printed_also_in_capitals() {
    for (wanted, mut read) in [(unusual(), initial()), (initial(), unusual())] {
        let mut words = vec![String::new()];
        for (key, text) in wanted.0.keys().into_iter().chain(wanted.1.keys()) {
            let text = if text.chars().all(char::is_alphabetic) { text.to_uppercase() } else { text };
            assert!(read.0.set_key(&key, &text).unwrap() != read.1.set_key(&key, &text).unwrap(), "{key}");
            words.push(format!("--{}={text}", key.replace('_', "-")));
        }
        assert_eq!(read, wanted);
        let spec = Flags::parse_from(words).spec;
        assert_eq!((spec.change, spec.options), (wanted.0.as_change(), wanted.1.as_change()));
    }
}

#[test]
fn a_change_leaves_alone_what_it_does_not_name() {
    let now = VolumeSettings::default();
    assert_eq!(SettingsChange::default().of(now), now);
    let change = SettingsChange { resync_latency_ms: Some(3), ..SettingsChange::default() };
    let want = VolumeSettings { resync_latency_budget: Duration::from_millis(3), ..now };
    assert_eq!(change.of(now), want);
    assert_eq!(SettingsView::from(now).change_to(want.into()), change);
    assert_eq!(SettingsView::from(unusual().0.as_change().of(now)), unusual().0);
}

#[test]
fn options_stand_in_json_as_released() {
    let unusual = unusual().1;
    for (view, json) in [
        (OptionsView::default(), json!({"restore_after_s": null, "sharing": "exclusive"})),
        (unusual, json!({"restore_after_s": 1800, "follow_writer": true, "sharing": "shared"})),
    ] {
        assert_eq!(serde_json::to_value(view).unwrap(), json);
        assert_eq!(serde_json::from_value::<OptionsView>(json).unwrap(), view);
    }
    assert_eq!(serde_json::from_value::<OptionsView>(json!({})).unwrap(), OptionsView::default());
}

#[test]
fn only_a_value_that_is_given_needs_its_feature_level() {
    let beyond = |change: OptionsChange, level: Level| {
        Vec::from_iter(change.beyond(level.into()).into_iter().map(|(key, _)| key))
    };
    let all = unusual().1.as_change();
    assert_eq!(beyond(all, Level::FIRST), ["restore_after", "follow_writer"]);
    assert_eq!(beyond(all, Level::HEALTH), ["follow_writer"]);
    assert!(
        beyond(all, Level::FLEET).is_empty() && beyond(OptionsChange::default(), Level::FIRST).is_empty()
    );
}
