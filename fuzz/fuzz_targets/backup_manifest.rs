//! The libFuzzer program of [`blkrepl_fuzz::backup_manifest`]; holds nothing of its own.

#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    let _ = blkrepl_fuzz::backup_manifest(data);
});
