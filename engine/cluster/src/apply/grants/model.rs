//! Explores all orders of some changes of the grants, with three hosts whose devices cache data and reconnect, and a
//! primary whose cluster state lags. The commands and the record's verdicts are the real ones.

use blkrepl_testkit::exhaust::exhaust;
use stateright::{Model, Property};

use super::tests::cluster;
use super::*;
use crate::apply::clients::attach;
use crate::fixture::{VOL, member};
use crate::state::{Attachment, Tenure};

const HOSTS: [&str; 3] = ["n1", "n2", "n3"];
const CHANGES_MAX: u8 = 4;
const INDEX: LogIndex = LogIndex(9);

/// What the commands change of the volume's record.
type Record = (Option<Grants>, Option<String>, Option<Tenure>);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Device {
    tenure: Option<u64>,
    is_connected: bool,
    /// Since the device was mapped, a host has written that was no partner of its host.
    is_stale: bool,
    /// Its host had no grant when a command returned, and has got none since.
    is_fenced: bool,
    /// Its host has lacked the grant at some time since the device was mapped.
    has_lost: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct State {
    committed: Record,
    /// What the primary has applied, while a command waits for it.
    lagging: Option<Record>,
    devices: [Device; 3],
    changes: u8,
    broken: Option<&'static str>,
}

#[derive(Clone, Debug, PartialEq)]
enum Action {
    Change(GrantOp),
    /// The primary applies the last change, and the command returns.
    Fence,
    Connect(usize),
    /// The connection breaks, as in a failover.
    Break(usize),
    Write(usize),
}

#[derive(Clone)]
struct Hosts(ClusterState);

impl std::fmt::Debug for Hosts {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{CHANGES_MAX} changes")
    }
}

fn part_of(volume: &VolumeRecord) -> Record {
    let tenure = volume.tenure.clone().map(|tenure| Tenure { renewals: None, ..tenure });
    (volume.grants.clone(), volume.holder().map(Into::into), tenure)
}

impl Hosts {
    fn volume(&self, record: &Record) -> VolumeRecord {
        let (grants, holder, tenure) = record.clone();
        let attached = holder.map(|client| Attachment { client, index: INDEX });
        VolumeRecord { grants, attached, tenure, ..self.0.volumes[&VOL].clone() }
    }

    fn commit(&self, state: &mut State, command: impl FnOnce(&mut ClusterState) -> Effect) -> Option<()> {
        let mut cluster = self.0.clone();
        cluster.volumes.insert(VOL, self.volume(&state.committed));
        command(&mut cluster).ok()?;
        assert_eq!(cluster.check(), Ok(()));
        state.committed = part_of(&cluster.volumes[&VOL]);
        Some(())
    }

    fn fence(&self, state: &mut State) -> VolumeRecord {
        let volume = self.volume(&state.committed);
        state.lagging = None;
        for (host, device) in HOSTS.iter().zip(&mut state.devices) {
            device.is_connected &= volume.lets_in(host) && volume.grant_bars(host).is_none();
            device.is_fenced = volume.grants.is_some() && volume.grant_of(host).is_none();
            device.has_lost |= device.is_fenced && device.tenure.is_some();
        }
        volume
    }

    /// The primary has an attachment committed, and so catches up.
    fn attach(
        &self,
        state: &mut State,
        at: usize,
        tenure: Option<u64>,
        writes: bool,
    ) -> Option<VolumeRecord> {
        self.commit(state, |cluster| {
            attach(cluster, INDEX, VOL, HOSTS[at].into(), member(1, 1), tenure, writes)
        })?;
        Some(self.fence(state))
    }
}

impl Model for Hosts {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        let committed = part_of(&self.0.volumes[&VOL]);
        vec![State { committed, lagging: None, devices: Default::default(), changes: 0, broken: None }]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        actions.extend(state.lagging.as_ref().map(|_| Action::Fence));
        for (at, host) in HOSTS.into_iter().enumerate() {
            match state.devices[at].is_connected {
                true => actions.extend([Action::Break(at), Action::Write(at)]),
                false => actions.push(Action::Connect(at)),
            }
            if state.changes < CHANGES_MAX && state.lagging.is_none() {
                let from = writers(&self.volume(&state.committed)).into_iter().find(|other| other != host);
                let give = GrantOp::Give { to: host.into(), from };
                actions.extend(
                    [give, GrantOp::Also(host.into()), GrantOp::Release(host.into())].map(Action::Change),
                );
            }
        }
    }

    fn next_state(&self, old: &State, action: Action) -> Option<State> {
        let mut state = old.clone();
        let mut seen = self.volume(old.lagging.as_ref().unwrap_or(&old.committed));
        match action {
            Action::Change(op) => {
                self.commit(&mut state, |cluster| apply(cluster, INDEX, VOL, op))?;
                state.lagging = Some(old.committed.clone());
                state.changes = old.changes + 1;
            }
            Action::Fence => drop(self.fence(&mut state)),
            Action::Break(at) => state.devices[at].is_connected = false,
            Action::Connect(at) => {
                let host = HOSTS[at];
                let Device { tenure, has_lost, .. } = old.devices[at];
                if tenure.is_some_and(|mine| seen.outlived(host, mine).is_some()) {
                    state.broken = Some("a device whose host has kept the grant is refused");
                    return (!has_lost).then_some(state);
                }
                seen.grant_bars(host).is_none().then_some(())?;
                if !seen.lets_in(host) {
                    seen = self.attach(&mut state, at, tenure, false)?;
                }
                state.devices[at].tenure = seen.tenure_of(host);
                state.devices[at].is_connected = true;
            }
            Action::Write(at) => {
                if seen.is_unwritten() {
                    seen = self.attach(&mut state, at, None, true)?;
                }
                let own = state.devices[at];
                state.broken =
                    (own.is_fenced || own.is_stale).then_some("a former holder or a stale device writes");
                for (host, device) in HOSTS.iter().zip(&mut state.devices) {
                    device.is_stale |= device.tenure.is_some() && !seen.lets_in(host);
                }
            }
        }
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![Property::always("only the right hosts write", |_, state: &State| state.broken.is_none())]
    }
}

#[test]
fn r37_no_write_of_a_former_holder_or_a_stale_device_lands() {
    exhaust("grants", Hosts(cluster().state));
}
