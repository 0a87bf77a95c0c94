//! What the owner of the volumes learns of a client before admitting it, and what the client is told then.

use std::io::{Read, Write};
use std::os::unix::net::{UnixListener, UnixStream};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use blkrepl_nbd::proto::*;
use blkrepl_nbd::{
    Admission, Admitting, Applicant, Attached, ClientOrigin, ExportInfo, ExportRefusal, Exports, Grant,
    NbdError, NbdUri, OptionErrorKind, Replies, WriteGate, connect_in_tenure, connect_session,
    connect_to_read,
};
use blkrepl_reactor::{ClientSession, Permission};
use blkrepl_tests::memory_server::{TestServer, quick};

const SESSION: ClientSession = ClientSession { id: 3, generation: 4 };
/// The present tenure of every volume.
const TENURE: u64 = 7;

/// Lets clients read, and change something when it is asked for the second time.
struct Warden {
    seen: Mutex<Sender<Applicant>>,
    attached: Mutex<Sender<Attached>>,
}

#[derive(Debug, Default)]
struct Second(Mutex<bool>);

impl WriteGate for Second {
    fn may_change(&self) -> Permission {
        let asked = std::mem::replace(&mut *self.0.lock().unwrap(), true);
        if asked { Permission::Given } else { Permission::Denied }
    }
}

struct Pass {
    read_only: Option<String>,
    attached: Sender<Attached>,
}

impl Admission for Pass {
    fn grant(&self) -> Grant {
        Grant { read_only: self.read_only.clone(), tenure: Some(TENURE) }
    }

    fn gate(&self) -> Option<Arc<dyn WriteGate>> {
        Some(Arc::new(Second::default()))
    }

    fn attach(self: Box<Self>, client: Attached) {
        self.attached.send(client).unwrap();
    }
}

impl Exports for Warden {
    fn list(&self) -> Vec<String> {
        vec!["vol0".into()]
    }

    fn open(&self, name: &str) -> Result<ExportInfo, ExportRefusal> {
        Ok(ExportInfo::new(name, 1 << 20))
    }

    fn admit(&self, _: &str, _: ClientOrigin) -> Admitting {
        unreachable!("a server says all that it knows of a client")
    }

    fn only_reads(&self, name: &str, _: Applicant) -> Option<String> {
        (name == "busy").then(|| "n2 writes to it".to_owned())
    }

    fn admit_as(&self, name: &str, client: Applicant) -> Admitting {
        self.seen.lock().unwrap().send(client).unwrap();
        let over = client.tenure.is_some_and(|tenure| tenure != TENURE);
        let read_only = self.only_reads(name, client);
        let pass = Pass { read_only, attached: self.attached.lock().unwrap().clone() };
        let refusal = || ExportRefusal::Tenure("n2 had the volume since".into());
        let admission: Box<dyn Admission> = Box::new(pass);
        Box::pin(std::future::ready(if over { Err(refusal()) } else { Ok(admission) }))
    }
}

fn warden() -> (TestServer, Receiver<Applicant>, Receiver<Attached>) {
    let (seen, saw) = channel();
    let (attached, got) = channel();
    let warden = Warden { seen: Mutex::new(seen), attached: Mutex::new(attached) };
    (TestServer::start(Arc::new(warden)), saw, got)
}

#[test]
fn a_client_belongs_to_its_tenure_and_is_refused_for_another_one() {
    let (server, saw, got) = warden();
    let uri = server.unix("vol0");
    let (_socket, facts) = connect_session(&uri, SESSION, quick()).unwrap();
    assert_eq!(facts.tenure, Some(TENURE));
    let plain = Applicant {
        key: None,
        peer: ClientOrigin::Unix,
        replies: Replies::Simple,
        session: Some(SESSION),
        tenure: None,
        only_reads: false,
    };
    assert_eq!(saw.recv().unwrap(), plain);
    let (_socket, facts) = connect_in_tenure(&uri, SESSION, facts.tenure, quick()).unwrap();
    assert_eq!(facts.tenure, Some(TENURE));
    assert_eq!(saw.recv().unwrap(), Applicant { tenure: Some(TENURE), ..plain });
    let (_socket, _) = connect_to_read(&uri, quick()).unwrap();
    assert_eq!(saw.recv().unwrap(), Applicant { session: None, only_reads: true, ..plain });
    assert_eq!(got.iter().take(3).count(), 3);
    match connect_in_tenure(&uri, SESSION, Some(TENURE - 1), quick()) {
        Err(error @ NbdError::Refused { kind: OptionErrorKind::Tenure, .. }) => {
            assert!(!error.is_transient(), "it will never be let in");
            assert!(error.to_string().contains("n2 had the volume since"), "{error}");
        }
        other => panic!("{other:?}"),
    }
    assert!(got.recv_timeout(Duration::from_millis(50)).is_err(), "nothing was attached");
}

/// A server that answers an option with what `reply` says, and `NBD_OPT_GO` with an export.
fn scripted(mut stream: UnixStream, reply: impl Fn(u32) -> u32) {
    let mut put = |bytes: &[&[u8]]| stream.write_all(&bytes.concat()).unwrap();
    put(&[&NBDMAGIC.to_be_bytes(), &IHAVEOPT.to_be_bytes(), &3u16.to_be_bytes()]);
    stream.read_exact(&mut [0; 4]).unwrap();
    loop {
        let mut header = [0; OPTION_HEADER_LEN];
        stream.read_exact(&mut header).unwrap();
        let number = |at: usize| u32::from_be_bytes(header[at..at + 4].try_into().unwrap());
        let option = number(8);
        let len = number(12);
        stream.read_exact(&mut vec![0; len as usize]).unwrap();
        let mut answer = |kind: u32, data: &[u8]| {
            let len = u32::try_from(data.len()).unwrap();
            let head = [option, kind, len].map(u32::to_be_bytes).concat();
            stream.write_all(&[&NBD_REP_MAGIC.to_be_bytes()[..], &head, data].concat()).unwrap();
        };
        if option == NBD_OPT_GO {
            answer(NBD_REP_INFO, &[0, 0, 0, 0, 0, 0, 0, 0, 16, 0, 0, 1]);
            return answer(NBD_REP_ACK, &[]);
        }
        answer(reply(option), &[]);
    }
}

/// A node of an earlier release, while a cluster is being upgraded, or a server other than blkrepl.
#[test]
fn a_server_that_knows_no_tenures_and_no_readers_lets_the_client_in() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("nbd.sock");
    let listener = UnixListener::bind(&path).unwrap();
    let server = std::thread::spawn(move || {
        let known = |option| if option == NBD_OPT_BLKREPL_SESSION { NBD_REP_ACK } else { NBD_REP_ERR_UNSUP };
        (0..2).for_each(|_| scripted(listener.accept().unwrap().0, known));
    });
    let uri = NbdUri::unix(&path, "vol0");
    let (_socket, facts) = connect_in_tenure(&uri, SESSION, Some(5), quick()).unwrap();
    assert_eq!((facts.size, facts.tenure), (4096, None));
    assert_eq!(connect_to_read(&uri, quick()).unwrap().1.size, 4096);
    server.join().unwrap();
}

#[test]
fn a_client_that_may_only_read_is_told_so_and_why() {
    let (server, _saw, got) = warden();
    let mut stream = UnixStream::connect(server.socket()).unwrap();
    let wanted = [&[0, 0, 0, 4][..], b"busy", &[0, 1], &NBD_INFO_DESCRIPTION.to_be_bytes()].concat();
    let len = u32::try_from(wanted.len()).unwrap();
    let ask = |option: u32| {
        [&IHAVEOPT.to_be_bytes()[..], &option.to_be_bytes(), &len.to_be_bytes(), &wanted].concat()
    };
    stream.write_all(&[&3u32.to_be_bytes()[..], &ask(NBD_OPT_INFO), &ask(NBD_OPT_GO)].concat()).unwrap();
    let mut attached = got.recv_timeout(Duration::from_secs(20)).unwrap();
    stream.set_nonblocking(true).unwrap();
    let mut said = Vec::new();
    let _would_block = stream.read_to_end(&mut said);
    let (info, go) = said[GREETING_LEN..].split_at((said.len() - GREETING_LEN) / 2);
    for said in [info, go] {
        let flags = u16::from_be_bytes(said[30..][..2].try_into().unwrap());
        assert_eq!(flags & NBD_FLAG_READ_ONLY, NBD_FLAG_READ_ONLY, "{flags:#x}");
        assert!(String::from_utf8_lossy(said).contains("read-only: n2 writes to it"));
    }
    assert_eq!(attached.protocol.may_change(), Permission::Denied, "the gate is asked");
    assert_eq!(attached.protocol.may_change(), Permission::Given);
}
