//! Random numbers for ids.

use std::io;

/// A random id of 128 bits, never 0.
///
/// # Errors
/// The kernel's random number generator fails.
pub fn random_id() -> io::Result<u128> {
    let mut bytes = [0; 16];
    getrandom::fill(&mut bytes)
        .map_err(|error| io::Error::other(format!("cannot make a random id: {error}")))?;
    Ok(u128::from_le_bytes(bytes).max(1))
}
