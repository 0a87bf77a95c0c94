//! Tests of clients that need a permission before they may change the volume.

use super::*;
use crate::client::Permission;

/// The [`Toy`] protocol with a `may_change` that returns what the test has set, and counts its calls.
#[derive(Clone)]
struct Asking(Arc<Mutex<(Permission, usize)>>);

impl Asking {
    fn new() -> Self {
        Self(Arc::new(Mutex::new((Permission::Pending, 0))))
    }

    /// Sets the result of `may_change`, without telling the volume.
    fn decide(&self, permission: Permission) {
        self.0.lock().unwrap().0 = permission;
    }

    fn answer(&self, rig: &Rig, permission: Permission) {
        self.decide(permission);
        rig.volume.resume_client(ClientKey(7));
    }

    fn asked(&self) -> usize {
        self.0.lock().unwrap().1
    }

    fn client(&self, rig: &Rig) -> Client<UnixStream> {
        let (here, there) = UnixStream::pair().unwrap();
        here.set_read_timeout(Some(Duration::from_secs(10))).unwrap();
        let client = new_client(OwnedFd::from(there), 7, Box::new(|_| ()));
        rig.volume.client_connected(NegotiatedClient { protocol: Box::new(self.clone()), ..client });
        Client(here)
    }
}

impl ClientProtocol for Asking {
    fn header_len(&self) -> usize {
        Toy.header_len()
    }

    fn parse(&mut self, header: &[u8]) -> ClientFrame {
        Toy.parse(header)
    }

    fn may_change(&mut self) -> Permission {
        let (permission, asked) = &mut *self.0.lock().unwrap();
        *asked += 1;
        *permission
    }

    fn reply(&mut self, request: &FrontRequest, answer: ClientReply<'_>, out: &mut Vec<u8>) {
        Toy.reply(request, answer, out);
    }
}

#[test]
fn the_first_change_waits_until_it_may_and_what_follows_waits_behind_it() {
    for (op, payload) in [(WRITE, &[1; 4096][..]), (TRIM, &[]), (FILL, &[])] {
        let rig = Rig::new(1 << 20);
        let asking = Asking::new();
        let mut client = asking.client(&rig);
        assert_eq!(client.read(0, 4096), [0; 4096]);
        client.send(FLUSH, 1, 0, 0, &[]);
        assert_eq!(
            (client.reply(), asking.asked()),
            ((1, 0), 0),
            "nothing is asked for what changes nothing"
        );
        client.send(op, 2, 0, 4096, payload);
        client.send(READ, 3, 0, 4096, &[]);
        eventually("it asks", || asking.asked() > 0);
        assert_eq!(rig.client().read(0, 4096), [0; 4096]);
        assert_eq!(rig.shared.count("request 1"), 2, "neither the change nor what follows has started");
        asking.answer(&rig, Permission::Given);
        // The change and the read both start, and their replies may come in either order.
        let mut answered = [0; 2].map(|_| {
            let (handle, error) = client.reply();
            client.0.read_exact(&mut vec![0; if handle == 3 { 4096 } else { 0 }]).unwrap();
            (handle, error)
        });
        answered.sort_unstable();
        assert_eq!(answered, [(2, 0), (3, 0)]);
        assert_eq!(client.read(0, 4096), if op == WRITE { [1; 4096] } else { [0; 4096] });
        let asked = asking.asked();
        client.write(4096, &[2; 4096]);
        assert_eq!(asking.asked(), asked, "once given it is not asked for again");
    }
}

#[test]
fn a_change_that_is_denied_is_refused_and_the_next_one_asks_again() {
    let rig = Rig::new(1 << 20);
    let asking = Asking::new();
    let mut client = asking.client(&rig);
    asking.answer(&rig, Permission::Denied);
    // The refused write's payload must be discarded. If it were parsed as a header, it would be a disconnect request.
    client.send(WRITE, 1, 0, 40_000, &[GOODBYE; 40_000]);
    assert_eq!(client.reply(), (1, 2));
    assert_eq!(client.read(0, 4096), [0; 4096]);
    asking.answer(&rig, Permission::Given);
    client.write(0, &[3; 4096]);
    assert_eq!(client.read(0, 4096), [3; 4096]);
}

/// [R24]: a waiting connection asks for its permission again only on `resume_client`, which arrives in order with
/// `end_clients`. If it asked earlier, its write could start before the last write of the client that it replaces.
#[test]
fn r24_a_change_that_waits_for_its_permission_hears_of_it_in_its_turn() {
    let rig = Rig::new(1 << 20);
    let asking = Asking::new();
    let mut client = asking.client(&rig);
    rig.hold();
    client.send(READ, 1, 0, 4096, &[]);
    client.send(WRITE, 2, 0, 4096, &[1; 4096]);
    eventually("it asks", || asking.asked() > 0);
    asking.decide(Permission::Given);
    rig.let_go();
    assert_eq!(client.reply(), (1, 0));
    client.0.read_exact(&mut [0; 4096]).unwrap();
    assert_eq!(rig.client().read(0, 4096), [0; 4096], "its answer has left, and it does not go on for that");
    assert_eq!(asking.asked(), 1);
    asking.answer(&rig, Permission::Given);
    assert_eq!(client.reply(), (2, 0));
    assert_eq!(asking.asked(), 2);
}

/// [R24]: a write that has waited too long for its permission never starts, even if the permission is given later.
#[test]
fn r24_a_change_that_waits_too_long_for_its_permission_ends_its_connection() {
    let options = ReactorOptions { unread_max: Duration::from_millis(150), ..ReactorOptions::new("test") };
    let rig = Rig::with(1 << 20, options);
    let asking = Asking::new();
    let mut client = asking.client(&rig);
    client.send(WRITE, 1, 0, 4096, &[1; 4096]);
    assert!(client.is_closed());
    asking.answer(&rig, Permission::Given);
    assert_eq!(rig.client().read(0, 4096), [0; 4096]);
}
