//! What the commands share while they run: asking the node, printing a result, and the exit code.
//!
//! Standard output carries results only; reasons and next steps go to standard error. With `--json`, a refusal is a
//! result, too. `change` has the requests that change the cluster, `bar` their progress, and `confirm` the question
//! before data is destroyed. `own_job` records the work of a command that fills volumes itself.

mod bar;
mod change;
mod confirm;
mod invocation;
mod own_job;

pub(crate) use bar::Bar;
pub(crate) use confirm::ConfirmArgs;
pub(crate) use invocation::{ExitWith, Invocation, admin_socket, write_out};
pub(crate) use own_job::OwnJob;
