//! The settings with which the node runs LVM, whatever `lvm.conf` says.

use std::fs;
use std::path::Path;

/// The form of reports and messages that the node reads, and no trial runs.
pub(super) const FIXED: &str = "report{compact_output=0 compact_output_cols=\"\" list_item_separator=\",\"} \
                                log{report_command_log=0 command_names=0 prefix=\"\" verbose=0} global{test=0}";
/// The two filters that a device has to pass.
pub(super) const FILTERS: [&str; 2] = ["devices/filter", "devices/global_filter"];
const ACCEPTS_ALL: [&str; 2] = ["\"a|.*|\"", "\"a/.*/\""];

/// The kernel's names of the devices that blkrepl has mapped, and of those built on them. A read of such a device waits
/// while its volume has no primary.
pub(super) fn mapped_devices() -> Vec<String> {
    let names = |dir: &Path| {
        let entries = fs::read_dir(dir).into_iter().flatten().flatten();
        Vec::from_iter(entries.filter_map(|entry| entry.file_name().into_string().ok()))
    };
    let top = Path::new("/sys/class/block");
    // The directory of a partition lies in that of its device.
    let is_ours = |file: &Path| fs::read_to_string(file).is_ok_and(|text| text.starts_with("blkrepl:"));
    let mut all = names(top);
    all.retain(|name| {
        blkrepl_host::ublk::is_ours(name)
            || name.starts_with("nbd")
                && ["backend", "../backend"].iter().any(|file| is_ours(&top.join(name).join(file)))
    });
    let mut at = 0;
    while let Some(name) = all.get(at) {
        all.extend(names(&top.join(name).join("holders")));
        at += 1;
    }
    all
}

/// The setting that hides `devices` too. `configured` is what `lvmconfig` prints of the [`FILTERS`].
///
/// LVM takes a device if a filter accepts any of its names. So the rule goes into a filter that the administrator does
/// not use, if there is one.
pub(super) fn filter(devices: &[String], configured: &str) -> String {
    let lines = configured.lines().filter_map(|line| line.trim().split_once('='));
    let rules = lines
        .map(|(key, list)| (key, list.strip_prefix('[').and_then(|it| it.strip_suffix(']')).unwrap_or(list)));
    let rules = rules.map(|(key, rules)| (key, if ACCEPTS_ALL.contains(&rules) { "" } else { rules }));
    let Some((key, own)) = rules.min_by_key(|(_, rules)| !rules.is_empty()) else { return String::new() };
    let comma = if own.is_empty() { "" } else { "," };
    format!("devices{{{key}=[\"r#^/dev/({}|blkrepl/.*)$#\"{comma}{own}]}}", devices.join("|"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_administrators_filters_stay_in_force() {
        let ours = "\"r#^/dev/(nbd0|dm-3|blkrepl/.*)$#\"";
        let all = r#"["a|.*|"]"#;
        let own = r#"["r|sd[ab]|","a|.*|"]"#;
        for (first, second, expected) in [
            (all, all, format!("filter=[{ours}]")),
            (all, own, format!("filter=[{ours}]")),
            (own, all, format!("global_filter=[{ours}]")),
            (own, own, format!(r#"filter=[{ours},"r|sd[ab]|","a|.*|"]"#)),
            (r#""r|sda|""#, own, format!(r#"filter=[{ours},"r|sda|"]"#)),
        ] {
            let setting =
                filter(&["nbd0".into(), "dm-3".into()], &format!("filter={first}\nglobal_filter={second}\n"));
            assert_eq!(setting, format!("devices{{{expected}}}"));
        }
    }
}
