//! The released programs, whose data, clusters and users the program under test takes over.
//!
//! They are in `../shared/released` beside the repository, or where `BLKREPL_RELEASED` says.

use std::path::{Path, PathBuf};

use anyhow::Result;

use crate::binary::{derived, workspace};
use crate::cluster::{Cluster, ClusterOptions, Setup};
use crate::proc::which;
use crate::report::skipped;
use crate::scenario::{fail, scenario};

/// Bytes of `vol0` in the cluster that [`with_released`] makes.
pub const SIZE: u64 = 64 << 20;
/// The nodes that [`with_released`] starts: two with data, and a witness.
pub const NODES: [&str; 3] = ["n1", "n2", "n3"];

/// A released program.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Release {
    /// Its commit.
    pub commit: &'static str,
    /// The highest feature level that it knows.
    pub level: u64,
    /// How its users make a cluster.
    setup: Setup,
}

impl Release {
    /// The first one.
    pub const FIRST: Self = Self { commit: "81a4dd7", level: 0, setup: Setup::Listed };
    /// The one with services and TLS.
    pub const SECOND: Self = Self { commit: "182c743", level: 4, setup: Setup::Joined };
    /// The one with snapshots, backups, mirrors, pools and checksums.
    pub const THIRD: Self = Self { commit: "b9e88f4", level: 11, setup: Setup::Joined };
    /// The one with backup plans, grants, roles and the Kubernetes driver.
    pub const FOURTH: Self = Self { commit: "9b807b07", level: 12, setup: Setup::Joined };
    /// All of them, the oldest first.
    pub const ALL: [Self; 4] = [Self::FIRST, Self::SECOND, Self::THIRD, Self::FOURTH];

    /// The usual cluster of the tests, set up as the users of this release did it.
    #[must_use]
    pub fn options(self) -> ClusterOptions {
        ClusterOptions { setup: self.setup, ..ClusterOptions::sized(SIZE) }
    }

    /// The file of its corpus that has this extension.
    #[must_use]
    pub fn corpus(self, extension: &str) -> PathBuf {
        workspace().join(format!("tests/corpus/{}.{extension}", self.commit))
    }

    /// Its file.
    ///
    /// # Errors
    /// Why there is none that can run here.
    pub fn packed(self) -> Result<PathBuf, String> {
        let dir = std::env::var_os("BLKREPL_RELEASED")
            .map_or_else(|| workspace().join("../shared/released"), PathBuf::from);
        let name = format!("blkrepl-{}.x86_64.xz", self.commit);
        let found =
            [dir.join(&name), dir.join(self.commit).join(&name)].into_iter().find(|path| path.is_file());
        let packed = found.ok_or_else(|| format!("there is no {name} in {}", dir.display()))?;
        if !cfg!(target_arch = "x86_64") || which("xz").is_none() {
            return Err("the released program is for x86-64 and packed with xz".to_owned());
        }
        Ok(packed)
    }
}

/// Makes a test for each release of each of these functions, which take a [`Release`].
#[macro_export]
macro_rules! test_each_release {
    ($($test:ident),+ $(,)?) => {
        mod first_release {
            $(#[test] fn $test() { super::$test($crate::released::Release::FIRST) })+
        }
        mod second_release {
            $(#[test] fn $test() { super::$test($crate::released::Release::SECOND) })+
        }
        mod third_release {
            $(#[test] fn $test() { super::$test($crate::released::Release::THIRD) })+
        }
        mod fourth_release {
            $(#[test] fn $test() { super::$test($crate::released::Release::FOURTH) })+
        }
    };
}

/// Runs `body` with a cluster of three nodes that all run a released program, with its volumes in sync; and with that
/// program. Says so if it is not here.
///
/// # Panics
/// If anything fails, after saving evidence whose place the text names.
pub fn with_released(release: Release, name: &str, body: impl FnOnce(&mut Cluster, &Path) -> Result<()>) {
    let options = release.options();
    with_released_program(release, name, |program| {
        let start = |cluster: &mut Cluster| {
            NODES.iter().for_each(|node| cluster.install(node, Some(program)));
            cluster.start_all()?;
            body(cluster, program)
        };
        scenario(&format!("{name}_{}", release.commit), || Cluster::prepare(options), start);
        Ok(())
    });
}

/// Makes the mirror `shop` of `vol0`, and returns its standby: a cluster of one node that runs a released program.
///
/// # Errors
/// If a command fails.
pub fn mirror_to_released(source: &Cluster, program: &Path) -> Result<Cluster> {
    let mut standby =
        Cluster::prepare(ClusterOptions { setup: Setup::Joined, ..crate::stored::standby_options() })?;
    standby.install("n1", Some(program));
    standby.start_all()?;
    let token = source.must("mirror create shop --volumes vol0 --every 1s")?;
    standby.must(&format!("mirror join {} --checksums on", token["token"].as_str().unwrap_or_default()))?;
    Ok(standby)
}

/// Runs `body` with a released program. Says so if it is not here.
///
/// # Panics
/// If anything fails, after saving evidence whose place the text names.
pub fn with_released_program(release: Release, name: &str, body: impl FnOnce(&Path) -> Result<()>) {
    let packed = match release.packed() {
        Ok(packed) => packed,
        Err(reason) => return skipped(name, &reason),
    };
    let result = derived(&packed, r#"xz -dc "$0" >"$1" && chmod +x "$1""#).and_then(|program| body(&program));
    if let Err(reason) = result {
        fail(name, None, &format!("{reason:#}"));
    }
}
