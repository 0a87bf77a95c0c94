//! Passes the bytes of a connection on to another socket, in both directions.

use std::io::{self, IoSlice};

use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::retry_on_intr;

use super::sock::Sock;

const BUFFER_LEN: usize = 256 << 10;

/// Runs until one side ends, and all that it has sent is passed on.
pub(super) fn relay(mut socks: [Sock; 2]) -> io::Result<()> {
    // For each socket: what it has sent, and which part of that is still to be passed on.
    let mut held = [(); 2].map(|()| (vec![0; BUFFER_LEN], 0..0));
    loop {
        let mut wanted = [PollFlags::empty(); 2];
        let mut has_moved = false;
        for (from, (buffer, left)) in held.iter_mut().enumerate() {
            let to = 1 - from;
            let (moved, waiter, flag) = if socks[to].has_unsent() {
                (socks[to].flush(), to, PollFlags::OUT)
            } else if left.start < left.end {
                let sent = socks[to].send(&[IoSlice::new(&buffer[left.clone()])]);
                (sent.map(|len| left.start += len), to, PollFlags::OUT)
            } else {
                match socks[from].receive(buffer, false) {
                    Ok(0) => return Ok(()),
                    got => (got.map(|len| *left = 0..len), from, PollFlags::IN),
                }
            };
            match moved {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => wanted[waiter] |= flag,
                moved => moved.map(|()| has_moved = true)?,
            }
        }
        if !has_moved {
            let waiting = socks.iter().zip(wanted).filter(|(_, flags)| !flags.is_empty());
            let mut fds = Vec::from_iter(waiting.map(|(sock, flags)| PollFd::new(sock, flags)));
            retry_on_intr(|| poll(&mut fds, None))?;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::os::fd::OwnedFd;
    use std::os::unix::net::UnixStream;

    use super::*;

    #[test]
    fn both_sides_may_send_more_than_the_sockets_hold_and_the_end_of_one_ends_the_other() {
        let (mut client, near) = UnixStream::pair().unwrap();
        let (far, server) = UnixStream::pair().unwrap();
        let sent = &Vec::from_iter((0..8 * BUFFER_LEN).map(|at| (at % 251) as u8));
        let mut writer = client.try_clone().unwrap();
        let mut echoed = Vec::new();
        std::thread::scope(|scope| {
            scope.spawn(|| relay([near, far].map(|end| OwnedFd::from(end).into())).unwrap());
            scope.spawn(move || io::copy(&mut (&server).take(sent.len() as u64), &mut &server).unwrap());
            scope.spawn(move || writer.write_all(sent).unwrap());
            client.read_to_end(&mut echoed).unwrap();
        });
        assert!(echoed == *sent);
    }
}
