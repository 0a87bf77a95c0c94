//! A session's NBD connection to the primary of a volume. It blocks, and is not opened again: the session ends with it.

use std::collections::BTreeMap;
use std::time::Duration;

use blkrepl_api::Refusal;
use blkrepl_cluster::VolumeRecord;
use blkrepl_core::wire::Run;
use blkrepl_device::access::NbdAccess;
use blkrepl_device::locator::target_of;
use blkrepl_mirror::{Access, BLOCK_LEN, Trouble, TroubleKind, Volume};
use blkrepl_nbd::{ClientOptions, Membership, NbdClient, NbdErrno, NbdError, Request, ServerAddress};
use blkrepl_reactor::ClientSession;
use blkrepl_replicas::exports::attachments::standby::MIRROR_SESSION;
use blkrepl_tls::Purpose;

use crate::operations::Operations;

const OPTIONS: ClientOptions =
    ClientOptions { connect_timeout: Duration::from_secs(5), io_timeout: Duration::from_secs(30) };
/// The most requests that wait for their answers.
const IN_FLIGHT_MAX: usize = 32;
/// The most blocks in one request with data, and in one for zeroes.
const DATA_BLOCKS_MAX: u64 = 256;
const ZERO_BLOCKS_MAX: u64 = 8192;

/// How a volume's primary is reached.
pub(super) struct Primary {
    export: String,
    addresses: Vec<ServerAddress>,
    access: NbdAccess,
}

pub(super) struct NbdVolume {
    export: String,
    client: NbdClient,
}

impl Primary {
    pub(super) fn of(ops: &Operations, volume: &VolumeRecord, export: String) -> Result<Self, Refusal> {
        let state = ops.state();
        let node = volume.primary.and_then(|primary| state.nodes.get(&primary.node));
        let node = node.ok_or_else(|| Refusal::failed(format!("volume {} has no primary", volume.name)))?;
        let addresses = if node.id == ops.config.id {
            vec![ServerAddress::Unix(ops.config.nbd_unix.clone())]
        } else {
            let known = [node.addrs.nbd.clone()].into_iter().chain(node.addrs.other(&node.addrs.nbd));
            known.filter(|address| !address.is_empty()).filter_map(|address| target_of(&address)).collect()
        };
        Ok(Self { export, addresses, access: NbdAccess::of_node(&ops.config) })
    }

    fn connect(&self, address: &ServerAddress, access: Access) -> Result<NbdClient, NbdError> {
        let open = self.access.open(address, OPTIONS, Purpose::Plain, || true)?;
        let Access::Standby(generation) = access else {
            return open.into_reader(&self.export, None, OPTIONS);
        };
        let session = Some(ClientSession { id: MIRROR_SESSION, generation });
        open.into_mapper(&self.export, None, Membership { session, ..Membership::default() }, OPTIONS)
    }
}

/// The offsets and lengths in bytes of the requests for runs, each of at most `most` blocks.
fn pieces(runs: &[Run], most: u64) -> impl Iterator<Item = (u64, u32)> {
    runs.iter().flat_map(move |run| {
        let end = run.start + run.count;
        (run.start..end)
            .step_by(most as usize)
            .map(move |at| (at * BLOCK_LEN, (most.min(end - at) * BLOCK_LEN) as u32))
    })
}

impl NbdVolume {
    pub(super) fn open(primary: &Primary, access: Access) -> Result<Self, Trouble> {
        let export = primary.export.clone();
        let mut why = "its primary has no listen.nbd_tcp".to_owned();
        for address in &primary.addresses {
            match primary.connect(address, access) {
                Ok(client) => return Ok(Self { export, client }),
                Err(error) => why = error.to_string(),
            }
        }
        Err(TroubleKind::Site.with(format!("cannot open {export}: {why}")))
    }

    fn trouble(&self, error: &NbdError) -> Trouble {
        let export = &self.export;
        match error {
            NbdError::Server(NbdErrno::NoSpc) => TroubleKind::NoRoom
                .with(format!("volume {export} has no room for the pass beside its recovery point")),
            NbdError::Server(NbdErrno::Io) => TroubleKind::Unreadable
                .with(format!("a block of {export} is an I/O error; `blkrepl health` there names it")),
            error => TroubleKind::Site.with(format!("{export}: {error}")),
        }
    }

    /// Carries requests out, several at a time. Returns what they have read, in their order.
    fn all<'a>(&mut self, requests: impl Iterator<Item = Request<'a>>) -> Result<Vec<u8>, Trouble> {
        let mut requests = requests.peekable();
        let mut answers = BTreeMap::new();
        let mut open = 0;
        let mut step = |client: &mut NbdClient| {
            if let Some(request) = requests.next_if(|_| open < IN_FLIGHT_MAX) {
                open += 1;
                return client.submit(request).map(|_| true);
            }
            if open > 0 {
                let answer = client.poll(OPTIONS.io_timeout)?.ok_or(NbdError::TimedOut("an answer"))?;
                answers.insert(answer.handle, answer.result);
                open -= 1;
            }
            Ok(open > 0 || requests.peek().is_some())
        };
        while step(&mut self.client).map_err(|error| self.trouble(&error))? {}
        let read: Result<Vec<_>, _> = answers.into_values().collect();
        read.map(|read| read.concat()).map_err(|errno| self.trouble(&NbdError::Server(errno)))
    }
}

impl Volume for NbdVolume {
    async fn read(&mut self, runs: &[Run]) -> Result<Vec<u8>, Trouble> {
        self.all(pieces(runs, DATA_BLOCKS_MAX).map(|(offset, len)| Request::Read { offset, len }))
    }

    async fn holes(&mut self, from: u64) -> Result<(Vec<Run>, u64), Trouble> {
        let mut at = from * BLOCK_LEN;
        let mut holes = Vec::new();
        for run in self.client.block_status(at).map_err(|error| self.trouble(&error))? {
            let start = at.div_ceil(BLOCK_LEN);
            let end = (at + run.len) / BLOCK_LEN;
            holes.extend((run.zero && start < end).then(|| Run { start, count: end - start }));
            at += run.len;
        }
        Ok((holes, at.div_ceil(BLOCK_LEN)))
    }

    async fn write(&mut self, runs: &[Run], mut bytes: &[u8]) -> Result<(), Trouble> {
        let request = |(offset, len): (u64, u32)| {
            let data = bytes.split_off(..len as usize).expect("a message has the bytes of its runs");
            // Not every disk of the source reports its holes.
            match data.chunks(BLOCK_LEN as usize).all(|block| *block == [0; BLOCK_LEN as usize]) {
                true => Request::WriteZeroes { offset, len, fua: false, no_hole: false },
                false => Request::Write { offset, data, fua: false },
            }
        };
        self.all(pieces(runs, DATA_BLOCKS_MAX).map(request)).map(drop)
    }

    async fn zero(&mut self, run: Run) -> Result<(), Trouble> {
        let request = |(offset, len)| Request::WriteZeroes { offset, len, fua: false, no_hole: false };
        self.all(pieces(&[run], ZERO_BLOCKS_MAX).map(request)).map(drop)
    }

    async fn flush(&mut self) -> Result<(), Trouble> {
        self.all([Request::Flush].into_iter()).map(drop)
    }
}
