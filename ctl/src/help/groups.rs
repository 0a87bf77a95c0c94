//! The top-level help lists the commands by task. Clap has no groups of subcommands, so the list is a help template.

use clap::Command;

/// Commands for one task.
#[derive(Debug)]
pub struct HelpGroup {
    /// The task.
    pub heading: &'static str,
    /// The names of its commands, in the order of the help.
    pub commands: &'static [&'static str],
}

/// Every command of the top level that is not hidden; a unit test of `cli` checks that.
pub const GROUPS: &[HelpGroup] = &[
    HelpGroup { heading: "Set up and run a cluster", commands: &["init", "join", "serve", "node", "uninit"] },
    HelpGroup {
        heading: "Manage volumes",
        commands: &["volume", "pool", "move", "promote", "demote", "detach"],
    },
    HelpGroup { heading: "Use volumes", commands: &["map", "unmap", "mapped", "service", "maintenance"] },
    HelpGroup { heading: "Keep earlier content", commands: &["snapshot", "backup", "restore"] },
    HelpGroup { heading: "Keep a second site", commands: &["mirror"] },
    HelpGroup { heading: "Watch the cluster", commands: &["status", "health", "events", "check", "notify"] },
    HelpGroup {
        heading: "Find and fix problems",
        commands: &["why", "doctor", "log", "config", "cluster", "support-bundle"],
    },
    HelpGroup { heading: "Keep the setup in a file", commands: &["export", "apply"] },
    HelpGroup { heading: "Control access", commands: &["client", "secure"] },
    HelpGroup { heading: "Try and measure", commands: &["demo", "dev", "bench"] },
    HelpGroup { heading: "Get help", commands: &["completions", "man"] },
];

impl HelpGroup {
    /// The commands of this group, from the tree of all commands.
    pub fn commands_in<'a>(&self, tree: &'a Command) -> impl Iterator<Item = &'a Command> {
        self.commands.iter().filter_map(|name| tree.find_subcommand(name))
    }
}

/// Gives the program a help with groups. As in clap's own help, the commands follow the line `Commands:` and are
/// indented by two blanks, which scripts rely on.
pub(crate) fn with_groups(tree: Command) -> Command {
    let (header, literal) = (*tree.get_styles().get_header(), *tree.get_styles().get_literal());
    let width = GROUPS.iter().flat_map(|group| group.commands).map(|name| name.len()).max().unwrap_or(0);
    let row = |name: &str, about: &str| format!("  {literal}{name:width$}{literal:#}  {about}\n");
    let mut list = String::new();
    for group in GROUPS {
        list += &format!("\n {literal}{}:{literal:#}\n", group.heading);
        for command in group.commands_in(&tree) {
            list +=
                &row(command.get_name(), &command.get_about().map(ToString::to_string).unwrap_or_default());
        }
    }
    // List `help` by hand: clap adds that command only when it parses.
    list += &row("help", "Print this message or the help of the given subcommand(s)");
    tree.help_template(format!(
        "{{about-with-newline}}\n{{usage-heading}} {{usage}}\n\n{header}Commands:{header:#}\n{list}\n\
         {header}Options:{header:#}\n{{options}}{{after-help}}"
    ))
}
