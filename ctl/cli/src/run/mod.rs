//! What the commands share while they run: asking the node, printing a result, and the exit code.
//!
//! Standard output carries results only; reasons and next steps go to standard error. With `--json`, a refusal is a
//! result, too. `change` has the requests that change the cluster, `bar` their progress, and `confirm` the question
//! before data is destroyed.

mod bar;
mod change;
mod confirm;
mod invocation;

pub(crate) use confirm::ConfirmArgs;
pub(crate) use invocation::{ExitWith, Invocation, admin_socket, write_out};
