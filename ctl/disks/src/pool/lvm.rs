//! Runs LVM's commands, and reads their reports.

use std::io;
use std::time::Duration;

use blkrepl_api::storage::Room;
use blkrepl_host::unconfined;
use serde::Deserialize;
use serde::de::DeserializeOwned;

use super::lvm_settings::{FILTERS, FIXED, filter, mapped_devices};
use crate::error::FilesError;

/// How long to wait for a command. LVM waits for its locks without a limit.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(300);
/// How many characters of LVM's complaint a message repeats.
const SAID_MAX: usize = 400;
const VOLUME_FIELDS: &str = "lv_name,lv_attr,lv_size,lv_tags,pool_lv,origin,data_percent,metadata_percent";

/// A row of `lvs`.
#[derive(Clone, Debug, Deserialize)]
pub(super) struct LogicalVolume {
    pub lv_name: String,
    /// The letters that lvs(8) explains under NOTES.
    lv_attr: String,
    #[serde(deserialize_with = "number")]
    pub lv_size: u64,
    lv_tags: String,
    pool_lv: String,
    origin: String,
    data_percent: String,
    metadata_percent: String,
}

/// A row of `vgs`.
#[derive(Deserialize)]
struct Group {
    #[serde(deserialize_with = "number")]
    vg_size: u64,
    #[serde(deserialize_with = "number")]
    vg_free: u64,
}

#[derive(Deserialize)]
struct Reports<Row> {
    report: Vec<Report<Row>>,
}

#[derive(Deserialize)]
struct Report<Row> {
    #[serde(alias = "vg")]
    lv: Vec<Row>,
}

/// LVM prints numbers as strings.
fn number<'de, D: serde::Deserializer<'de>>(from: D) -> Result<u64, D::Error> {
    String::deserialize(from)?.parse().map_err(serde::de::Error::custom)
}

fn percent(text: &str) -> Option<f64> {
    text.parse().ok().filter(|percent| (0.0..=100.0).contains(percent))
}

impl LogicalVolume {
    fn letter(&self, at: usize) -> Option<char> {
        self.lv_attr.chars().nth(at)
    }

    pub(super) fn has_tag(&self, tag: &str) -> bool {
        self.lv_tags.split(',').any(|has| has == tag)
    }

    pub(super) fn is_thin(&self) -> bool {
        !self.pool_lv.is_empty()
    }

    /// True for a snapshot that LVM would remove together with its origin. A thin snapshot outlives its origin.
    pub(super) fn depends_on(&self, origin: &str) -> bool {
        self.origin == origin && matches!(self.letter(0), Some('s' | 'S'))
    }

    /// The bytes that are allocated; `None` for a thin volume or pool that is not active.
    pub(super) fn taken(&self) -> Option<u64> {
        if !self.is_thin() && self.letter(0) != Some('t') {
            return Some(self.lv_size);
        }
        let taken = |percent| ((self.lv_size as f64 * percent / 100.0) as u64).min(self.lv_size);
        percent(&self.data_percent).map(taken)
    }
}

/// Runs a command of LVM, and returns its output.
pub(super) fn run(args: &[&str]) -> Result<String, FilesError> {
    let mapped = mapped_devices();
    let mut settings = FIXED.to_owned();
    if !mapped.is_empty() {
        settings += &filter(&mapped, &ask(&[&["lvmconfig", "--typeconfig", "full"][..], &FILTERS].concat())?);
    }
    ask(&[args, &["--config", &settings]].concat())
}

fn ask(args: &[&str]) -> Result<String, FilesError> {
    let failed = |why: &str| FilesError::Pool(format!("`{}` failed: {why}", args.first().unwrap_or(&"lvm")));
    let said = unconfined::ask("lvm", args, COMMAND_TIMEOUT).map_err(|error| match error.kind() {
        io::ErrorKind::NotFound => FilesError::Pool("LVM is not installed; install the package lvm2".into()),
        _ => failed(&error.to_string()),
    })?;
    if said.status.success() {
        return Ok(said.out);
    }
    let words = said.err.split_whitespace().collect::<Vec<_>>().join(" ");
    let words: String = words.chars().filter(|c| !c.is_control()).take(SAID_MAX).collect();
    Err(failed(words.trim_end_matches('.')))
}

fn report<Row: DeserializeOwned>(command: &str, fields: &str, group: &str) -> Result<Vec<Row>, FilesError> {
    rows(&run(&[
        command,
        "--reportformat",
        "json",
        "--units",
        "b",
        "--nosuffix",
        "--options",
        fields,
        group,
    ])?)
}

fn rows<Row: DeserializeOwned>(text: &str) -> Result<Vec<Row>, FilesError> {
    let read: Reports<Row> = blkrepl_host::system_text::parse_json(text)
        .map_err(|error| FilesError::Pool(format!("the report of LVM cannot be read: {error}")))?;
    Ok(read.report.into_iter().flat_map(|report| report.lv).collect())
}

/// The logical volumes of a volume group.
pub(super) fn volumes(group: &str) -> Result<Vec<LogicalVolume>, FilesError> {
    report("lvs", VOLUME_FIELDS, group)
}

/// Creates an active logical volume of `size` bytes with a tag; in the thin pool `thin`, if given.
pub(super) fn create(
    group: &str,
    thin: Option<&str>,
    all: &[LogicalVolume],
    name: &str,
    tag: &str,
    size: u64,
) -> Result<(), FilesError> {
    let length = format!("{size}b");
    let how = match thin {
        None => vec!["--size", &length, "--zero", "y", "--wipesignatures", "y"],
        Some(thin) => {
            thin_pool(group, thin, all)?;
            vec!["--virtualsize", &length, "--thinpool", thin]
        }
    };
    let common = ["lvcreate", "--yes", "--activate", "y", "--name", name, "--addtag", tag];
    run(&[&common[..], &how[..], &[group]].concat()).map(drop)
}

/// Activates a logical volume unless it `is_active`, and extends it if it has less than `size` bytes.
pub(super) fn make_ready(
    group: &str,
    volume: &LogicalVolume,
    is_active: bool,
    size: u64,
) -> Result<(), FilesError> {
    let name = format!("{group}/{}", volume.lv_name);
    if !is_active {
        run(&["lvchange", "--activate", "y", &name])?;
    }
    if volume.lv_size < size {
        run(&["lvextend", "--size", &format!("{size}b"), &name])?;
    }
    Ok(())
}

/// The room of a volume group, or of a thin pool among its volumes `all`.
pub(super) fn room(group: &str, thin: Option<&str>, all: &[LogicalVolume]) -> Result<Room, FilesError> {
    let Some(thin) = thin else {
        let found = report::<Group>("vgs", "vg_size,vg_free", group)?.pop();
        let found = found.ok_or_else(|| FilesError::Pool(format!("there is no volume group {group}")))?;
        return Ok(Room { size_bytes: found.vg_size, free_bytes: found.vg_free, ..Room::default() });
    };
    let pool = thin_pool(group, thin, all)?;
    let inside = || all.iter().filter(|volume| volume.pool_lv == thin);
    let inactive =
        || FilesError::Pool(format!("{group}/{thin} is not active; `lvchange -ay {group}/{thin}`"));
    let taken = pool.taken().or((inside().count() == 0).then_some(0)).ok_or_else(inactive)?;
    // Nothing writes to a volume that is not active, as snapshots are as a rule.
    let unwritten = inside().filter_map(|volume| Some(volume.lv_size - volume.taken()?));
    Ok(Room {
        size_bytes: pool.lv_size,
        free_bytes: pool.lv_size - taken,
        promised_bytes: unwritten.fold(0, u64::saturating_add),
        metadata_percent: percent(&pool.metadata_percent).map(|percent| percent as u8),
    })
}

/// Finds a thin pool, and fails unless it zeroes the chunks that it hands out. Without that, a small write would expose
/// the old bytes in the rest of its chunk, and these differ from node to node.
fn thin_pool<'a>(group: &str, thin: &str, all: &'a [LogicalVolume]) -> Result<&'a LogicalVolume, FilesError> {
    match all.iter().find(|volume| volume.lv_name == thin && volume.letter(0) == Some('t')) {
        Some(pool) if pool.letter(7) == Some('z') => Ok(pool),
        Some(_) => Err(FilesError::Pool(format!(
            "{group}/{thin} does not zero new blocks, so replicas would show old bytes; `lvchange --zero y \
             {group}/{thin}`"
        ))),
        None => Err(FilesError::Pool(format!(
            "there is no thin pool {group}/{thin}; `lvcreate --type thin-pool --name {thin} --size SIZE {group}`"
        ))),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::json;

    use super::*;

    fn listed(volumes: &[[&str; 6]]) -> Result<Vec<LogicalVolume>, FilesError> {
        let row = |[name, attr, size, pool, origin, data]: &[&str; 6]| {
            json!({"lv_name": name, "lv_attr": attr, "lv_size": size, "lv_tags": "a,b", "pool_lv": pool,
                "origin": origin, "data_percent": data, "metadata_percent": "10.94"})
        };
        rows(&json!({"report": [{"lv": volumes.iter().map(row).collect::<Vec<_>>()}]}).to_string())
    }

    #[test]
    fn a_thin_pool_has_promised_what_its_active_volumes_have_not_written() {
        let all = listed(&[
            ["thin", "twi-aotz--", "1000", "", "", "25.00"],
            ["db", "Vwi-aotz--", "2000", "thin", "", "10.00"],
            ["then", "Vwi---tz-k", "2000", "thin", "db", ""],
            ["raw", "twi-a-t---", "1000", "", "", "0.00"],
            ["thick", "owi-a-s---", "400", "", "", ""],
            ["before", "swi-a-s---", "40", "", "thick", "1.00"],
        ])
        .unwrap();
        let expected =
            Room { size_bytes: 1000, free_bytes: 750, promised_bytes: 1800, metadata_percent: Some(10) };
        assert_eq!(room("vg0", Some("thin"), &all).unwrap(), expected);
        assert!(room("vg0", Some("raw"), &all).unwrap_err().to_string().contains("--zero y"));
        assert!(room("vg0", Some("thick"), &all).unwrap_err().to_string().contains("no thin pool"));
        assert_eq!([1, 2, 4].map(|at| all[at].taken()), [Some(200), None, Some(400)]);
        assert_eq!([all[2].depends_on("db"), all[5].depends_on("thick")], [false, true]);
        assert_eq!([all[0].has_tag("b"), all[0].has_tag("a,")], [true, false]);
    }

    proptest! {
        #[test]
        fn no_report_panics(
            attr in "t.{0,6}z?", size in any::<u64>(), data in "[0-9]{0,3}(\\.[0-9]{2})?|NaN|-1|1e400", text in ".*",
        ) {
            let size = size.to_string();
            let inside = ["db", &attr, &size, "thin", "", &data];
            let all = listed(&[["thin", "twi-aotz--", &size, "", "", &data], inside, inside]).unwrap();
            if let Ok(room) = room("vg0", Some("thin"), &all) {
                prop_assert!(room.free_bytes <= room.size_bytes);
            }
            let no_number = format!("x{text}");
            prop_assert!(listed(&[["db", &attr, &no_number, "", "", ""]]).is_err());
        }
    }
}
