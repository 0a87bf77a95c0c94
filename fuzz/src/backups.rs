//! The manifest of a directory of backups, and the labels from which a lost one is rebuilt.

use blkrepl_backup::{Format, History, Image, Manifest};
use serde_json::json;

use crate::Verdict;
use crate::seeds::Seed;

/// A manifest, or a label in each line. Holds: what is accepted can be written and read again, and its history gives a
/// restore one of its backups.
pub fn backup_manifest(data: &[u8]) -> Verdict {
    let labels = Vec::from_iter(data.split(|byte| *byte == b'\n').map(with_sum));
    let read = Manifest::parse(data).or_else(|_| Manifest::parse(&with_sum(data))).ok();
    let Some(mut manifest) = read.or_else(|| Manifest::of_labels(&labels)) else { return Verdict::Refused };
    let history = History::of(&manifest);
    let backups = Vec::from_iter(manifest.groups());
    for image in &manifest.images {
        for until in [None, Some(image.time)] {
            let chosen = history.choose(
                &backups,
                &blkrepl_backup::Subject::all(&backups, std::slice::from_ref(&image.volume)),
                until,
            );
            assert!(!matches!(chosen, Ok(None)), "no backup has {}", image.file);
        }
    }
    let contested = Vec::from_iter(history.contested().into_iter().map(|head| head.file.clone()));
    manifest.choose_branches(&contested);
    let text = manifest.encode(Format::First).expect("it was read");
    assert_eq!(Manifest::parse(text.as_bytes()).expect("it was written"), manifest);
    Verdict::Accepted
}

/// Puts the hash of compact JSON behind its first field, the format.
fn with_sum(json: &[u8]) -> Vec<u8> {
    let (format, rest) = json.split_at(json.iter().position(|byte| *byte == b',').map_or(0, |at| at + 1));
    [format, format!(r#""sum":"{}","#, blake3::hash(json)).as_bytes(), rest].concat()
}

/// The image of the backup with this number, in compact JSON.
fn image(number: u8, base: Option<u8>, branch: &str) -> String {
    let file = |number: u8| format!("db@2026-03-01T02-00-{number:02}Z.qcow2");
    let fork = (branch != "a").then(|| json!({"branch": "a", "number": 1}));
    let image = json!({
        "file": file(number), "base": base.map(file), "kept": true, "volume": "db", "volume_id": "7",
        "id": format!("{number:032x}"), "time": 1_772_330_400 + u64::from(number), "size": 4096, "file_bytes": 512,
        "hash": "0".repeat(64), "number": number, "owner": {"plan": "db"},
        "descent": {"branch": branch, "fork": fork, "site": "1"},
    });
    serde_json::to_string(&serde_json::from_value::<Image>(image).expect("an image")).expect("plain data")
}

pub(crate) fn seeds() -> Vec<Seed> {
    let images = [image(1, None, "a"), image(2, Some(1), "a"), image(3, Some(1), "b")];
    let manifest = |format: u32, images: &[String]| {
        format!(r#"{{"format":{format},"serial":3,"id":"1","images":[{}]}}"#, images.join(",")).into_bytes()
    };
    let labels = |images: &[String]| {
        let label = |image| format!(r#"{{"format":1,"directory":"1","image":{image},"description":null}}"#);
        Vec::from_iter(images.iter().map(label)).join("\n").into_bytes()
    };
    vec![
        ("first-format", manifest(1, &images[..2])),
        ("two-branches", manifest(3, &images)),
        ("labels", labels(&images)),
        ("labels-without-their-base", labels(&images[1..])),
        ("refused-without-its-base", manifest(3, &images[1..])),
        ("refused-later-format", manifest(4, &images)),
    ]
}
