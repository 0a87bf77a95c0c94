//! Notifications (docs/notify.md): the command line, messages, and how they are sent. `node::notices` decides when.

pub mod args;
pub mod message;
mod program;
pub mod send;
pub mod view;
