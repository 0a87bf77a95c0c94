//! The faults of a link, by name.

use std::time::Duration;

use super::{Blow, Condition, Direction, Proxy, Traffic};
use crate::bits::Random;

/// What can befall a link.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mishap {
    /// It carries nothing.
    Silent,
    /// It carries nothing one way.
    OneWay,
    /// One end of its connections is reset, and the other hears nothing.
    HalfOpen,
    /// It is late.
    Delay,
    /// It is slow.
    Throttle,
    /// A bit of a message is flipped.
    Corrupt,
    /// A message stops in its middle.
    Truncate,
    /// Its connections are reset.
    Reset,
    /// Its connections are reset, and new ones too.
    Refuse,
}

impl Mishap {
    /// All of them.
    pub const ALL: [Self; 9] = [
        Self::Silent,
        Self::OneWay,
        Self::HalfOpen,
        Self::Delay,
        Self::Throttle,
        Self::Corrupt,
        Self::Truncate,
        Self::Reset,
        Self::Refuse,
    ];
}

impl Proxy {
    /// Lets that happen, until [`Self::heal`]. A client's link is cut where its bits would be flipped, since NBD has no
    /// checksums.
    pub fn suffer(&self, mishap: Mishap, random: &mut Random) {
        let is_nbd = self.traffic() == Traffic::Nbd;
        let is_forward = random.chance(1, 2);
        let now = self.condition();
        let way = if is_forward { Direction::Forward } else { Direction::Back };
        match mishap {
            Mishap::Silent => self.set(Condition::black_hole()),
            Mishap::OneWay => {
                self.set(Condition { silent_forward: is_forward, silent_back: !is_forward, ..now })
            }
            Mishap::Delay => {
                self.set(Condition { delay: Duration::from_millis(5 + random.below(400)), ..now })
            }
            Mishap::Throttle => self.set(Condition { rate: 16_384 << random.below(7), ..now }),
            Mishap::Corrupt if !is_nbd => self.strike(Blow::Corrupt(way)),
            Mishap::Corrupt | Mishap::Truncate => self.strike(Blow::Truncate(way)),
            // A client's end is always told to the server.
            Mishap::HalfOpen if is_forward && !is_nbd => self.strike(Blow::ResetDialer),
            Mishap::HalfOpen => self.strike(Blow::ResetListener),
            Mishap::Reset => self.strike(Blow::Reset),
            Mishap::Refuse => {
                self.set(Condition { refused: true, ..now });
                self.strike(Blow::Reset);
            }
        }
    }
}
