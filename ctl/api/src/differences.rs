//! How something that exists differs from what a command with `--if-missing` describes.

use crate::refusal::{Refusal, RefusalKind};

/// The differences, in words.
#[derive(Default)]
pub struct Differences(Vec<String>);

impl Differences {
    /// Compares two values as they are printed. `wanted` is `None` if the command leaves the value open.
    pub fn add<T>(&mut self, what: &str, has: T, wanted: Option<T>, text: impl Fn(T) -> String) {
        let has = text(has);
        let wanted = wanted.map(text).filter(|wanted| *wanted != has);
        self.0.extend(wanted.map(|wanted| format!("{what} {has}, not {wanted}")));
    }

    /// Fails if anything differs in the `noun`, such as a volume, of this name.
    ///
    /// # Errors
    /// [`RefusalKind::Exists`], with each difference.
    pub fn check(self, noun: &str, name: &str) -> Result<(), Refusal> {
        if self.0.is_empty() {
            return Ok(());
        }
        let found = self.0.join("; ");
        Err(RefusalKind::Exists.with(format!("a {noun} named '{name}' exists, and differs: it has {found}")))
    }
}
