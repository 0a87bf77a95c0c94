//! The examples of a command. They are kept as its `after_help`, in the form of a shell script with comments.

use clap::Command;
use clap::builder::{StyledStr, Styles};

/// One use of a command.
#[derive(Debug)]
pub struct Example {
    /// What the user achieves.
    pub purpose: String,
    /// What the user types.
    pub line: String,
}

/// The `after_help` of a command, from pairs of purpose and command line. tests/tests/quick/examples.rs runs the lines.
pub(crate) fn examples(pairs: &[(&str, &str)]) -> StyledStr {
    let header = *Styles::default().get_header();
    let each: Vec<String> = pairs.iter().map(|(purpose, line)| format!("  # {purpose}\n  {line}")).collect();
    format!("{header}Examples:{header:#}\n{}", each.join("\n\n")).into()
}

/// The examples in the help of a command.
pub fn examples_of(command: &Command) -> Vec<Example> {
    let help = command.get_after_help().map(ToString::to_string).unwrap_or_default();
    let pairs = help.split("\n  # ").skip(1).filter_map(|example| example.split_once('\n'));
    pairs.map(|(purpose, line)| Example { purpose: purpose.into(), line: line.trim().into() }).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn examples_are_read_back_from_the_help() {
        let pairs = [("List", "blkrepl volume list"), ("Save it", "blkrepl node add n4 > 'n4 #1'")];
        let read = examples_of(&Command::new("blkrepl").after_help(examples(&pairs)));
        assert_eq!(read.iter().map(|one| (&*one.purpose, &*one.line)).collect::<Vec<_>>(), pairs);
        assert!(examples_of(&Command::new("blkrepl")).is_empty());
    }
}
