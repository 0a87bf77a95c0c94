//! Operations on a volume, one file for each command. `readers`, `removal`, `reservation`, `retry`, `locations`,
//! `stored` and `ways` are steps that several commands share.

pub(crate) mod adopt;
pub(super) mod begin;
pub(crate) mod clients;
pub(crate) mod create;
pub(crate) mod fill;
pub(crate) mod follow_writer;
pub(crate) mod grant;
pub(crate) mod handover;
pub(crate) mod locations;
mod placement;
pub(crate) mod promote;
pub(crate) mod readers;
pub(crate) mod release;
pub(crate) mod removal;
pub(crate) mod rename;
pub(crate) mod renew;
pub(crate) mod replicas;
pub(crate) mod reservation;
pub(crate) mod resize;
mod resync;
pub(crate) mod retry;
pub(crate) mod room;
pub(crate) mod settings;
pub(crate) mod snapshot_space;
mod spec;
mod stored;
mod turns;
pub(crate) mod users;
pub(crate) mod vacate;
pub(crate) mod verify;
pub(crate) mod ways;
