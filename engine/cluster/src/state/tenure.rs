//! Counts the periods in which one client host may write to a volume.

use serde::{Deserialize, Serialize};

/// A period in which only one client host may write to a volume, however often that host disconnects and returns; or a
/// period in which the volume is shared. If another tenure began while a client was away, the client's cached data may
/// be out of date.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Tenure {
    /// Counts a volume's tenures, from 1.
    pub number: u64,
    /// The client host whose tenure it is, also while that host is detached. `None` if no host has been attached since
    /// the volume was created or last shared.
    pub client: Option<String>,
    /// The latest tenure in which a client may have written. Data cached by clients of earlier tenures is out of date.
    pub written: u64,
    /// The last number that the second host of a [pair](grants) has got in this tenure. It becomes the present tenure
    /// if that host stays, and is skipped otherwise.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lent: Option<u64>,
    /// How often the host of a tenure has been allowed to write again, which begins no new tenure; absent if never.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub renewals: Option<u64>,
}

impl Tenure {
    /// The first tenure of a volume that is attached to `holder`.
    pub(crate) fn first(holder: Option<&str>) -> Self {
        Self { number: 1, client: holder.map(Into::into), written: 1, lent: None, renewals: None }
    }

    /// The lowest number that no client has got.
    pub(crate) fn next(&self) -> u64 {
        self.lent.unwrap_or(self.number).saturating_add(1)
    }

    /// Records that `client` is attached. This begins a new tenure, unless the present tenure is already that client's.
    /// `writes`: the client begins to write.
    pub(crate) fn attach(&mut self, client: &str, writes: bool) {
        // If the present tenure has no client, treat this attachment as a write: the volume may have been shared, and
        // clients of a shared volume write without announcing it. A skipped number must not become valid either.
        let writes = writes || self.client.is_none() || self.lent.is_some();
        if self.client.as_deref() != Some(client) {
            self.number = self.next();
            self.client = Some(client.into());
            self.lent = None;
        }
        if writes {
            self.written = self.number;
        }
    }

    /// Begins a new tenure for a shared volume, in which any number of clients may write.
    pub(crate) fn share(&mut self) {
        let number = self.next();
        *self = Self { number, client: None, written: number, lent: None, ..*self };
    }
}
