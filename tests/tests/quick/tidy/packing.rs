//! Each binding has its own line, and a condition is written as one.

use super::{report, sources};

/// Filters that ignore their item, and yet decide for each item. They draw a chance.
const DRAWS: [&str; 3] = ["keeps()", "rng.chance(", "places.next()"];

/// True of a line that binds a tuple which it has just made, or begins to.
fn is_packed(line: &str) -> bool {
    let Some((_, value)) = line.trim().strip_prefix("let (").and_then(|rest| rest.split_once(") = ")) else {
        return false;
    };
    let mut depth = 0;
    let first_end = value.find(|c| {
        depth += i32::from(c == '(') - i32::from(c == ')');
        depth == 0
    });
    ["(", "Default::default();"].contains(&value)
        || value.starts_with('(') && first_end.is_some_and(|end| &value[end..] == ");")
}

fn hides_condition(line: &str) -> bool {
    line.contains(concat!(".filter(", "|_|")) && !DRAWS.iter().any(|draw| line.contains(draw))
}

#[test]
fn a_packed_line_is_told_from_one_that_takes_a_result_apart() {
    assert!(is_packed("    let (a, mut b) = (f(1), 2);") && is_packed("let (a, b) = ("));
    assert!(is_packed("let (a, b) = Default::default();"));
    assert!(!is_packed("let (a, b) = f(1, 2);") && !is_packed("let (a, b) = (x, y).max((y, x));"));
}

#[test]
fn no_line_is_packed() {
    let mut findings = Vec::new();
    for source in sources().iter().filter(|source| source.is_rust()) {
        for (number, line) in (1..).zip(source.text.lines()) {
            if is_packed(line) || hides_condition(line) {
                findings.push(format!(
                    "{}:{number}: see CONTRIBUTING.md#form: {}",
                    source.name(),
                    line.trim()
                ));
            }
        }
    }
    report(&findings);
}
