//! Tests in machines with a kernel of their own (`blkrepl_tests::vm`). `tests/run` runs them.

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
