//! The names of points, such as `db@monday` and `db,wal@monday`.

use std::fmt;
use std::str::FromStr;

use blkrepl_snapshots::NAME_LEN_MAX;

use crate::refusal::Refusal;
use crate::verify::date;

/// The most volumes that can get a point at one instant.
const GROUP_MAX: usize = 64;

/// A point of one volume, or of several: `db,wal@monday`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PointName {
    /// Names of the volumes: at least one, and each once.
    pub volumes: Vec<String>,
    /// Name of the point.
    pub name: String,
}

impl PointName {
    /// The name of the volume, for a command that takes no group.
    ///
    /// # Errors
    /// Several volumes are named.
    pub fn only_volume(&self) -> Result<&str, Refusal> {
        match &self.volumes[..] {
            [volume] => Ok(volume),
            _ => Err(Refusal::invalid(format!("{self} names several volumes; this command takes one"))),
        }
    }
}

impl FromStr for PointName {
    type Err = Refusal;

    fn from_str(text: &str) -> Result<Self, Refusal> {
        let (volumes, name) = text
            .rsplit_once('@')
            .ok_or_else(|| Refusal::invalid("name the snapshot with its volume, such as db@monday"))?;
        // `db@monday,wal@monday` means the same.
        let volumes = parse_volumes(&volumes.replace(&format!("@{name},"), ","))?;
        if volumes.iter().any(|volume| volume.contains('@')) {
            return Err(Refusal::invalid("give one name for all volumes, such as db,wal@monday"));
        }
        check_point_name(name)?;
        Ok(Self { volumes, name: name.to_owned() })
    }
}

impl fmt::Display for PointName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@{}", self.volumes.join(","), self.name)
    }
}

/// Reads a list of volumes, such as `db,wal`.
///
/// # Errors
/// As [`check_volumes`].
pub fn parse_volumes(text: &str) -> Result<Vec<String>, Refusal> {
    let volumes: Vec<String> = text.split(',').map(|volume| volume.trim().to_owned()).collect();
    check_volumes(&volumes).map(|()| volumes)
}

/// Checks the list of the volumes of a point.
///
/// # Errors
/// The list or a name is empty, the list is too long, or it has a name twice.
pub fn check_volumes(volumes: &[String]) -> Result<(), Refusal> {
    if volumes.is_empty() || volumes.iter().any(String::is_empty) {
        return Err(Refusal::invalid("a volume's name is missing; write db@monday, or db,wal@monday"));
    }
    if volumes.len() > GROUP_MAX {
        return Err(Refusal::invalid(format!("at most {GROUP_MAX} volumes can have a snapshot together")));
    }
    match volumes.iter().enumerate().find(|&(at, volume)| volumes[..at].contains(volume)) {
        Some((_, twice)) => Err(Refusal::invalid(format!("volume {twice} is named twice"))),
        None => Ok(()),
    }
}

/// Checks the name of a point. A valid name needs no quoting in an NBD address, a file name or a shell.
///
/// # Errors
/// A sentence that says what is allowed.
pub fn check_point_name(name: &str) -> Result<(), Refusal> {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
    let begins_well = name.starts_with(|c: char| c.is_ascii_alphanumeric());
    if begins_well && name.len() <= NAME_LEN_MAX && name.chars().all(is_allowed) {
        return Ok(());
    }
    Err(Refusal::invalid(format!(
        "the name of a snapshot has 1 to {NAME_LEN_MAX} letters, digits, '-', '_' or '.', and begins with a letter or \
         digit"
    )))
}

/// A name for a point from its time in seconds since 1970, such as `2026-03-01T14-30-00Z`. Such names sort by time.
pub fn dated_name(time: u64) -> String {
    date(time).replace(':', "-")
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_point_is_named_with_its_volumes() {
        let point: PointName = "db, wal@v1.2_rc-3".parse().unwrap();
        assert_eq!(point.to_string(), "db,wal@v1.2_rc-3");
        assert_eq!("db@v1.2_rc-3,wal@v1.2_rc-3".parse(), Ok(point));
        assert!("db@a,wal@b".parse::<PointName>().is_err());
        let long = format!("db@{}", "a".repeat(NAME_LEN_MAX + 1));
        for wrong in
            ["db", "db@", "@a", "db,@a", "db,db@a", "db@a@b", "db@..", "db@-a", "db@a/b", "db@a:b", &long]
        {
            assert!(wrong.parse::<PointName>().is_err(), "{wrong}");
        }
        assert_eq!(dated_name(86_461), "1970-01-02T00-01-01Z");
    }

    proptest! {
        #[test]
        fn a_name_that_is_read_prints_as_the_same_name(text in "[a-c, ]{0,5}@?[a-c.@/-]{0,4}|.{0,9}") {
            if let Ok(point) = text.parse::<PointName>() {
                prop_assert_eq!(point.to_string().parse::<PointName>(), Ok(point));
            }
        }

        #[test]
        fn any_time_gives_a_valid_name(time in any::<u64>()) {
            prop_assert_eq!(check_point_name(&dated_name(time)), Ok(()));
        }
    }
}
