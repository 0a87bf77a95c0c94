//! The libFuzzer program of [`blkrepl_fuzz::tls_handshake`]; holds nothing of its own.

#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    let _ = blkrepl_fuzz::tls_handshake(data);
});
