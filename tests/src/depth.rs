//! How deep a run of the tests goes. Without these variables each run draws the same; the slices set them.

fn number(variable: &str) -> Option<u64> {
    let text = std::env::var(variable).ok()?;
    Some(text.parse().unwrap_or_else(|_| panic!("{variable} takes a number, not '{text}'")))
}

/// What random choices follow from: `BLKREPL_SEED`, else 1.
#[must_use]
pub fn seed() -> u64 {
    number("BLKREPL_SEED").unwrap_or(1)
}

/// So many rounds, times `BLKREPL_ROUNDS`, which `tests/run` sets. Without it, as in `cargo test`, a third of them.
#[must_use]
pub fn rounds(usual: u64) -> u64 {
    number("BLKREPL_ROUNDS").map_or(usual.div_ceil(3), |factor| usual * factor)
}

/// How long the fault test runs, if `BLKREPL_FAULT_SECONDS` says so.
#[must_use]
pub fn fault_time() -> Option<std::time::Duration> {
    number("BLKREPL_FAULT_SECONDS").map(std::time::Duration::from_secs)
}
