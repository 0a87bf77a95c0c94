//! `status --watch` in tmux and the page in Chromium, on real nodes that are loaded, killed and started again.

mod browser;
mod live;
mod page;
mod pictures;
mod tmux;
pub(crate) mod watched;
