//! The top-level help lists the commands by task. Clap has no groups of subcommands, so the list is a help template.

use clap::Command;

/// Commands for one task.
#[derive(Debug)]
pub struct HelpGroup {
    /// The task.
    pub heading: &'static str,
    /// The names of its commands, in the order of the help.
    pub commands: &'static [&'static str],
    /// How many of them, from the first, the help describes. It only names the others, so that it fits one screen.
    described: usize,
}

/// Every command of the top level that is not hidden; a unit test of `cli` checks that.
pub const GROUPS: &[HelpGroup] = &[
    HelpGroup {
        heading: "Look at the cluster",
        commands: &[
            "health",
            "status",
            "why",
            "doctor",
            "check",
            "events",
            "notify",
            "log",
            "support-bundle",
        ],
        described: 5,
    },
    HelpGroup {
        heading: "Set up and run a cluster",
        commands: &[
            "init", "join", "serve", "node", "config", "cluster", "export", "apply", "client", "secure",
            "uninit",
        ],
        described: 2,
    },
    HelpGroup {
        heading: "Manage volumes",
        commands: &["volume", "pool", "rebalance", "job", "move", "promote", "demote", "detach"],
        described: 1,
    },
    HelpGroup {
        heading: "Use volumes",
        commands: &["map", "service", "unmap", "mapped", "maintenance"],
        described: 2,
    },
    HelpGroup {
        heading: "Protect the data",
        commands: &["snapshot", "backup", "restore", "mirror"],
        described: 4,
    },
    HelpGroup {
        heading: "Try and learn",
        commands: &["demo", "dev", "bench", "completions", "man"],
        described: 0,
    },
];

impl HelpGroup {
    /// The commands of this group, from the tree of all commands.
    pub fn commands_in<'a>(&self, tree: &'a Command) -> impl Iterator<Item = &'a Command> {
        self.commands.iter().filter_map(|name| tree.find_subcommand(name))
    }
}

/// The options of the program, in fewer words than the help of a command has for them.
const OPTIONS: [(&str, &str); 4] = [
    ("    --admin <SOCKET>", "Admin socket of the node that gets the command"),
    ("    --json", "Print JSON in place of a table"),
    ("-h, --help", "Print help, or the help of the given command"),
    ("-V, --version", "Print version"),
];

/// Gives the program a help with groups. As in clap's own help, the commands follow the line `Commands:` and are
/// indented by two blanks.
pub(crate) fn with_groups(tree: Command) -> Command {
    let header = *tree.get_styles().get_header();
    let literal = *tree.get_styles().get_literal();
    let row = |name: &str, width: usize, about: &str| format!("  {literal}{name:width$}{literal:#}  {about}");
    let described = GROUPS.iter().flat_map(|group| &group.commands[..group.described]);
    let width = described.map(|name| name.len()).max().unwrap_or(0);
    let mut rows = Vec::new();
    for group in GROUPS {
        rows.push(format!(" {header}{}:{header:#}", group.heading));
        for command in group.commands_in(&tree).take(group.described) {
            let about = command.get_about().map(ToString::to_string).unwrap_or_default();
            rows.push(row(command.get_name(), width, &about));
        }
        let others = group.commands[group.described..].join(", ");
        rows.extend((!others.is_empty()).then(|| format!("  {literal}{others}{literal:#}")));
    }
    let list = rows.join("\n");
    let options = OPTIONS.map(|(flag, about)| row(flag, OPTIONS[0].0.len(), about)).join("\n");
    // `help` is appended to the last row by hand: clap adds that command only when it parses.
    tree.help_template(format!(
        "{{about-with-newline}}\n{{usage-heading}} {{usage}}\n\n{header}Commands:{header:#}\n\
         {list}{literal}, help{literal:#}\n\n{header}Options:{header:#}\n{options}{{after-help}}"
    ))
}
