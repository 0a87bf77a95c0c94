//! The Debian package as a file, and the help that it brings. `guest::package` installs it.
//!
//! - `deb`: what `ctl/dist/package` makes and refuses, and what lintian says
//! - `pages`: the man pages, as `man` shows them
//! - `shells`: completions, typed into real shells

mod deb;
mod pages;
mod shells;

use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(600);
