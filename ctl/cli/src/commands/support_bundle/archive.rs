//! The parts of a bundle, and the archive that holds them.

use std::fmt::{self, Display};
use std::fs::File;
use std::io;

use blkrepl_api::events::wall_ms;
use flate2::Compression;
use flate2::write::GzEncoder;
use serde::Serialize;
use serde_json::Value;

use super::secrets::Scrubber;
use crate::version;

/// What was gathered so far.
#[derive(Default)]
pub(super) struct Bundle {
    /// Every part passes through it when the archive is written.
    pub(super) scrubber: Scrubber,
    texts: Vec<(String, String)>,
    values: Vec<(String, Value)>,
    missing: Vec<Missing>,
}

/// A part that could not be gathered.
#[derive(Serialize)]
pub(super) struct Missing {
    part: String,
    why: String,
}

impl Display for Missing {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "missing: {}: {}", self.part, self.why)
    }
}

impl Bundle {
    pub(super) fn add(&mut self, file: &str, text: String) {
        self.texts.push((file.into(), text));
    }

    pub(super) fn has(&self, file: &str) -> bool {
        self.texts.iter().any(|(name, _)| name == file)
    }

    pub(super) fn add_json(&mut self, file: &str, value: &impl Serialize) {
        match serde_json::to_value(value) {
            Ok(value) => self.values.push((file.into(), value)),
            Err(why) => self.miss(file, why),
        }
    }

    pub(super) fn try_add(&mut self, file: &str, text: Result<String, impl Display>) {
        match text {
            Ok(text) => self.add(file, text),
            Err(why) => self.miss(file, why),
        }
    }

    pub(super) fn miss(&mut self, part: &str, why: impl Display) {
        self.missing.push(Missing { part: part.into(), why: format!("{why:#}") });
    }

    /// Writes the parts as the directory `name` of a compressed tar archive. Returns what is missing.
    pub(super) fn write(self, name: &str, to: &File) -> io::Result<Vec<Missing>> {
        let Self { scrubber, texts, values, mut missing } = self;
        missing.iter_mut().for_each(|missing| missing.why = scrubber.text(&missing.why));
        let mut readme = format!(
            "A support bundle of blkrepl {}.\nTimes are in UTC. Words in brackets replace what may be secret.\n\n",
            version::line()
        );
        readme.extend(missing.iter().map(|missing| format!("{missing}\n")));
        let mut files = vec![("README.txt".to_owned(), readme)];
        files.extend(texts.into_iter().map(|(file, text)| (file, scrubber.text(&text))));
        for (file, mut value) in values {
            scrubber.json(&mut value);
            files.push((file, format!("{value:#}\n")));
        }
        let mut archive = tar::Builder::new(GzEncoder::new(to, Compression::default()));
        for (file, text) in files {
            let mut header = tar::Header::new_gnu();
            header.set_size(text.len() as u64);
            header.set_mode(0o600);
            header.set_uid(0);
            header.set_gid(0);
            header.set_mtime(wall_ms() / 1000);
            archive.append_data(&mut header, format!("{name}/{file}"), text.as_bytes())?;
        }
        archive.into_inner()?.finish()?.sync_all()?;
        Ok(missing)
    }
}
