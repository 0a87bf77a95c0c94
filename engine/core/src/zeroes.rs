//! Tells zeroes from data.

/// Whether all bytes are zero. It compares whole blocks, which is many times faster than a look at each byte.
#[must_use]
pub fn is_zero(bytes: &[u8]) -> bool {
    static BLOCK: [u8; 4096] = [0; 4096];
    bytes.chunks(BLOCK.len()).all(|block| *block == BLOCK[..block.len()])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_byte_at_any_edge_is_data() {
        assert!(is_zero(&[]) && is_zero(&[0; 8193]));
        for at in [0, 4095, 4096, 8191, 8192] {
            let mut bytes = [0; 8193];
            bytes[at] = 1;
            assert!(!is_zero(&bytes), "{at}");
        }
    }
}
