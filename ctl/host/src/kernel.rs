//! The calls that need `unsafe`: reading the groups of a socket's peer, installing a seccomp filter, and setting the
//! allocator up.

use std::io;
use std::os::fd::{AsFd, AsRawFd};

/// The supplementary groups that the peer of a unix socket had when it connected.
///
/// # Errors
/// `socket` is not a connected unix socket.
pub fn peer_groups(socket: impl AsFd) -> io::Result<Vec<libc::gid_t>> {
    let socket = socket.as_fd().as_raw_fd();
    let ask = |groups: &mut [libc::gid_t]| {
        let mut len = libc::socklen_t::try_from(size_of_val(groups)).unwrap_or(0);
        let at = groups.as_mut_ptr().cast();
        // SAFETY: the kernel writes at most `len` bytes at `at`, and `groups` is at least `len` bytes long.
        let result =
            unsafe { libc::getsockopt(socket, libc::SOL_SOCKET, libc::SO_PEERGROUPS, at, &raw mut len) };
        let error = (result != 0).then(io::Error::last_os_error);
        (error, len as usize / size_of::<libc::gid_t>())
    };
    // A call with an empty buffer returns the required size. The groups of a connection never change.
    let mut groups = vec![0; ask(&mut []).1];
    ask(&mut groups).0.map_or(Ok(groups), Err)
}

/// Limits the number of heaps over which the C library spreads the threads. Call it while the process has one thread.
pub(crate) fn limit_heaps(count: usize) {
    #[cfg(target_env = "gnu")]
    // SAFETY: the call takes two numbers, and no other thread allocates meanwhile.
    unsafe {
        libc::mallopt(libc::M_ARENA_MAX, count.try_into().unwrap_or(libc::c_int::MAX));
    }
    let _other_libraries_have_one = count;
}

/// Installs a seccomp filter that makes `io_uring_setup` fail in the calling thread and in the programs that it starts.
/// Other threads are not affected.
///
/// # Errors
/// The kernel has no seccomp.
#[allow(clippy::cast_possible_truncation, reason = "opcodes and the call's number are small constants")]
pub fn deny_io_uring() -> io::Result<()> {
    let step =
        |code: u32, skip_if_false, k| libc::sock_filter { code: code as u16, jt: 0, jf: skip_if_false, k };
    let mut filter = [
        // Load the system call's number. `io_uring_setup` has the same number for 32-bit and 64-bit programs.
        step(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, 0, 0),
        step(libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K, 1, libc::SYS_io_uring_setup as u32),
        step(libc::BPF_RET | libc::BPF_K, 0, libc::SECCOMP_RET_ERRNO | libc::EPERM.cast_unsigned()),
        step(libc::BPF_RET | libc::BPF_K, 0, libc::SECCOMP_RET_ALLOW),
    ];
    let program = libc::sock_fprog { len: filter.len() as u16, filter: filter.as_mut_ptr() };
    rustix::thread::set_no_new_privs(true)?;
    let mode = libc::c_ulong::from(libc::SECCOMP_MODE_FILTER);
    // SAFETY: `program` names `filter` with its length, and the kernel copies both during the call.
    match unsafe { libc::prctl(libc::PR_SET_SECCOMP, mode, &raw const program) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_thread_gives_up_io_uring_for_itself_alone() {
        let set_up = || {
            // SAFETY: the kernel refuses the null pointer, and writes nothing.
            unsafe { libc::syscall(libc::SYS_io_uring_setup, 1, std::ptr::null_mut::<u8>()) };
            io::Error::last_os_error().raw_os_error()
        };
        let denied = std::thread::spawn(move || deny_io_uring().map(|()| set_up()));
        assert_eq!(denied.join().unwrap().unwrap(), Some(libc::EPERM));
        assert_eq!(set_up(), Some(libc::EFAULT));
    }
}
