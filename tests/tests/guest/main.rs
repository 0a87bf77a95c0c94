//! Tests in machines with a kernel of their own (`blkrepl_tests::vm`). `tests/run` runs them.

#![forbid(unsafe_code)]

/// Makes a module with a test for each way to map a volume. The long run finds ublk's tests by their last word.
macro_rules! on_ways {
    ($name:ident, [$($word:ident),*], $test:expr) => {
        mod $name {
            use super::*;
            $(#[test]
            fn $word() {
                let test: fn(Way) = $test;
                test(on_ways!($word));
            })*
        }
    };
    (nbd) => { Way::Nbd };
    (ublk) => { Way::Ublk };
    (newest_ublk) => { Way::NewestUblk };
}

mod boot;
mod disks;
mod drbd;
mod first;
mod first_day;
mod hidden;
mod hypervisors;
mod machines;
mod map;
mod nbd;
mod package;
mod power;
mod recovery;
mod stops;
mod tls;
