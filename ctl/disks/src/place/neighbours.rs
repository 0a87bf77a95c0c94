//! The other volumes with a replica on this node. They are looked up only when a check needs them: most checks do not,
//! and a node may have thousands.

use std::fmt;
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

/// The neighbours of one replica. Cheap to clone.
#[derive(Clone)]
pub struct Neighbours(Arc<dyn Fn() -> Vec<Arc<Neighbour>> + Send + Sync>);

impl Neighbours {
    /// The neighbours that `list` names at the time of a check.
    pub fn new(list: impl Fn() -> Vec<Arc<Neighbour>> + Send + Sync + 'static) -> Self {
        Self(Arc::new(list))
    }

    /// Looks them up. This call blocks.
    pub(crate) fn all(&self) -> Vec<Arc<Neighbour>> {
        (self.0)()
    }
}

impl Default for Neighbours {
    fn default() -> Self {
        Self::new(Vec::new)
    }
}

impl From<Neighbour> for Neighbours {
    fn from(only: Neighbour) -> Self {
        let only = Arc::new(only);
        Self::new(move || vec![Arc::clone(&only)])
    }
}

impl fmt::Debug for Neighbours {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Neighbours").finish_non_exhaustive()
    }
}
