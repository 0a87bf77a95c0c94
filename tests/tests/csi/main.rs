//! The CSI driver with its real clients: Kubernetes, Helm and Nomad. `tests/run` installs them.

mod chart;
mod guest;
mod kubernetes;
mod nomad;
mod plugin;
mod specification;

const DRIVER: &str = env!("CARGO_BIN_EXE_blkrepl-csi");
