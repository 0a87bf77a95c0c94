//! Measures and reads a file or device that may be open with O_DIRECT.

use std::fs::File;
use std::io;

use blkrepl_core::zeroes::is_zero;
use rustix::fs::SeekFrom;

/// The alignment of memory, offsets and lengths that O_DIRECT needs on any disk.
pub const ALIGN: usize = 4096;
/// Bytes per read when checking that a part of a file holds only zeroes.
const PIECE_LEN: usize = 1 << 20;

/// Resizes `memory`, and returns `len` bytes within it that are aligned for O_DIRECT.
pub(crate) fn aligned(memory: &mut Vec<u8>, len: usize) -> &mut [u8] {
    memory.resize(len + ALIGN, 0);
    let start = memory.as_ptr().addr().wrapping_neg() % ALIGN;
    &mut memory[start..start + len]
}

/// The size of a file or device in bytes. Moves the file position to the end.
///
/// # Errors
/// Any file system error.
pub fn end_of(data: &File) -> io::Result<u64> {
    Ok(rustix::fs::seek(data, SeekFrom::End(0))?)
}

/// True if a file holds only zeroes from byte `from` to its end. `from` must be aligned for O_DIRECT.
///
/// # Errors
/// Any file system error.
pub fn is_blank(data: &File, mut from: u64) -> io::Result<bool> {
    let mut memory = Vec::new();
    let bytes = aligned(&mut memory, PIECE_LEN);
    let end = end_of(data)?;
    while from < end {
        match rustix::fs::seek(data, SeekFrom::Data(from)) {
            // Round down to an aligned offset: the file may be open with O_DIRECT.
            Ok(at) => from = from.max(at / PIECE_LEN as u64 * PIECE_LEN as u64),
            Err(rustix::io::Errno::NXIO) => return Ok(true),
            // The file system does not report holes.
            Err(_) => {}
        }
        let read = rustix::io::pread(data, &mut *bytes, from)?;
        if read == 0 || !is_zero(&bytes[..read]) {
            return Ok(read == 0);
        }
        from += read as u64;
    }
    Ok(true)
}
