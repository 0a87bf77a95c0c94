//! The other volumes with a replica on this node. They are looked up only when a check needs them: most checks do not,
//! and a node may have thousands.

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::Place;

/// Another volume with a replica on this node, and its place.
#[derive(Debug)]
pub struct Neighbour {
    /// The volume's name.
    pub name: String,
    /// Where its replica is.
    pub place: Place,
}

impl Neighbour {
    /// The paths of its data and its metadata, and that of its store if node.toml names one.
    pub fn paths(&self) -> impl Iterator<Item = PathBuf> {
        let Place { paths, store, .. } = &self.place;
        [paths.data.clone(), paths.meta.clone()].into_iter().chain(store.clone())
    }
}

/// The neighbours of one replica. Cheap to clone.
#[derive(Clone)]
pub struct Neighbours(Arc<List>);

type List = dyn Fn(Option<[&Path; 2]>) -> Vec<Arc<Neighbour>> + Send + Sync;

impl Neighbours {
    /// The neighbours that `list` names at the time of a check. If `list` is given two paths, it may leave out the
    /// neighbours that have neither among their [`Neighbour::paths`].
    pub fn new(list: impl Fn(Option<[&Path; 2]>) -> Vec<Arc<Neighbour>> + Send + Sync + 'static) -> Self {
        Self(Arc::new(list))
    }

    /// Looks them up. This call blocks.
    pub(crate) fn all(&self) -> Vec<Arc<Neighbour>> {
        (self.0)(None)
    }

    /// Looks up at least those that have one of these paths, in the same spelling. This call blocks.
    pub(crate) fn at(&self, paths: [&Path; 2]) -> Vec<Arc<Neighbour>> {
        (self.0)(Some(paths))
    }
}

impl Default for Neighbours {
    fn default() -> Self {
        Self::new(|_| Vec::new())
    }
}

impl From<Neighbour> for Neighbours {
    fn from(only: Neighbour) -> Self {
        let only = Arc::new(only);
        Self::new(move |_| vec![Arc::clone(&only)])
    }
}

impl fmt::Debug for Neighbours {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Neighbours").finish_non_exhaustive()
    }
}
