//! Finds the calls of `blkrepl` in the code blocks of a page, with as much of a shell's grammar as a manual needs.

use std::str::Chars;

/// Stands for the output of a `$(...)`.
const SUBSTITUTED: &str = "1";
/// Words that may stand before a program.
const PREFIXES: [&str; 14] = [
    "sudo", "env", "exec", "time", "nice", "watch", "xargs", "if", "then", "else", "while", "until", "do",
    "!",
];
/// The same, for words that take one value.
const PREFIXES_WITH_VALUE: [&str; 4] = ["ssh", "timeout", "-u", "-n"];

/// The arguments of each call in a page.
pub(super) fn calls(page: &str) -> Vec<Vec<String>> {
    let mut found = Vec::new();
    for block in code_blocks(&page.replace("\\\n", " ")) {
        let lines = Vec::from_iter(block.lines().map(str::trim));
        // In a block with prompts, the other lines are output.
        let prompted = Vec::from_iter(lines.iter().copied().filter_map(after_prompt));
        for line in if prompted.is_empty() { lines } else { prompted } {
            // Before the program's name, `#` is the prompt of root. Elsewhere it begins a comment.
            let line = line.strip_prefix("# ").filter(|rest| rest.starts_with("blkrepl ")).unwrap_or(line);
            read(&mut line.chars(), &mut found);
        }
    }
    found
}

/// The fenced blocks of a page, and the indented ones.
fn code_blocks(page: &str) -> Vec<&str> {
    let fenced = page.split("```").skip(1).step_by(2).filter_map(|block| Some(block.split_once('\n')?.1));
    let paragraphs = page.split("```").step_by(2).flat_map(|prose| prose.split("\n\n"));
    fenced.chain(paragraphs.filter(|paragraph| paragraph.starts_with("    "))).collect()
}

/// What follows `$ `, `n1$ ` or `n1# `.
fn after_prompt(line: &str) -> Option<&str> {
    let (first, rest) = line.split_once(' ')?;
    (first.ends_with(['$', '#']) && !first.starts_with('#')).then_some(rest)
}

/// Reads commands up to the end of the line, or to a closing parenthesis.
fn read(chars: &mut Chars<'_>, found: &mut Vec<Vec<String>>) {
    let mut words = Vec::new();
    let mut word = None::<String>;
    let mut quote = None;
    let mut is_redirection = false;
    loop {
        let next = chars.next();
        match (quote, next) {
            (Some(_), Some(_)) if next == quote => quote = None,
            (None | Some('"'), Some('\\')) => word.get_or_insert_default().extend(chars.next()),
            (None | Some('"'), Some('$' | '<')) if chars.as_str().starts_with('(') => {
                chars.next();
                read(chars, found);
                word.get_or_insert_default().push_str(SUBSTITUTED);
            }
            (None, Some('\'' | '"')) => {
                quote = next;
                word = word.or(Some(String::new()));
            }
            (None, Some('#')) if word.is_none() => *chars = "".chars(),
            (None, Some('(')) if words.is_empty() => read(chars, found),
            (None, Some('<' | '>')) => {
                words.extend(word.take().filter(|word| word != "2"));
                is_redirection = true;
            }
            (None, Some('&')) if is_redirection && word.is_none() => {}
            (None, Some(' ' | '|' | ';' | '&' | ')')) | (_, None) => {
                if let Some(word) = word.take()
                    && !std::mem::take(&mut is_redirection)
                {
                    words.push(word);
                }
                if next != Some(' ') {
                    note(&std::mem::take(&mut words), found);
                }
                if matches!(next, None | Some(')')) {
                    return;
                }
            }
            (_, Some(other)) => word.get_or_insert_default().push(other),
        }
    }
}

/// Notes the arguments of a simple command, if its program is `blkrepl`.
fn note(words: &[String], found: &mut Vec<Vec<String>>) {
    let Some((first, rest)) = words.split_first() else { return };
    let program = first.strip_prefix("ExecStart=").unwrap_or(first);
    if ["blkrepl", "./blkrepl"].contains(&program)
        || ["bin/blkrepl", "release/blkrepl"].iter().any(|path| program.ends_with(path))
            && !program.contains('=')
            && !rest.is_empty()
    {
        found.push(rest.to_vec());
    } else if PREFIXES_WITH_VALUE.contains(&program) {
        note(rest.get(1..).unwrap_or_default(), found);
    } else if rest.is_empty() && program.contains("blkrepl ") {
        // The quoted command of `ssh`.
        read(&mut program.chars(), found);
    } else if PREFIXES.contains(&program) || program.starts_with('-') || program.find('=') > Some(0) {
        note(rest, found);
    }
}

#[test]
fn calls_are_found_as_a_shell_would_find_them() {
    assert_eq!(calls("blkrepl is\n    blkrepl prose\n\n    blkrepl a\n\n    blkrepl b\n"), [["a"], ["b"]]);
    for (block, wanted) in [
        ("sudo -u ops A=b blkrepl a \\\n  --b 'c d' '' # blkrepl e", "a,--b,c d,"),
        ("$ blkrepl a\nblkrepl 1.0\nn1# target/release/blkrepl b &", "a;b"),
        ("blkrepl a 2>&1 | ssh far blkrepl b > file --c && blkrepl d", "a;b,--c;d"),
        ("blkrepl a \"$(ssh n1 'sudo blkrepl b')\" --c", "b;a,1,--c"),
        ("for v in $(blkrepl a | jq '.[] | (.b)'); do blkrepl c $v; done", "a;c,$v"),
        ("(blkrepl a)\nclient (blkrepl map, qemu)", "a"),
        ("ExecStart=/usr/bin/blkrepl a", "a"),
        ("# blkrepl a\nBIN=target/release/blkrepl cargo run", "a"),
        ("# Type blkrepl a\nsudo systemctl start blkrepl b\nblkrepl: it's refused", ""),
    ] {
        let found = calls(&format!("blkrepl is prose\n```sh\n{block}\n```\nblkrepl too\n"));
        assert_eq!(Vec::from_iter(found.iter().map(|call| call.join(","))).join(";"), wanted, "{block}");
    }
}
