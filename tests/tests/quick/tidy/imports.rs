//! Imports run one way. Cargo sees to that between crates; these tests do within a crate.

use std::collections::{BTreeMap, BTreeSet};

use super::{Source, report, sources};

/// The most files of one folder that may import each other in a circle.
const CIRCLE_FILES_MAX: usize = 4;

/// The path of a module within its crate; empty for lib.rs.
type Module = Vec<String>;
/// For each name, the names that it imports.
type Graph = BTreeMap<String, BTreeSet<String>>;

/// The modules of one crate, without its tests.
#[derive(Default)]
struct Crate {
    /// The first lines of lib.rs.
    head: String,
    /// The paths that each module names, from the root of the crate.
    paths: BTreeMap<Module, Vec<Module>>,
}

impl Crate {
    fn add(&mut self, module: Module, code: &str) {
        self.paths.insert(module.clone(), paths_in(code, &module));
    }

    /// The children of `folder` and their imports of each other. What a child takes from the folder's own file does not
    /// count, unless that file only passes it on from another child.
    fn graph(&self, folder: &[String]) -> Graph {
        let child = |path: &[String]| {
            let name = path.strip_prefix(folder)?.first()?;
            self.paths.contains_key(&path[..=folder.len()]).then(|| name.clone())
        };
        let passed_on = |path: &[String]| {
            let name = path.strip_prefix(folder)?.first()?;
            self.paths.get(folder)?.iter().filter(|own| own.last() == Some(name)).find_map(|own| child(own))
        };
        let mut graph = Graph::new();
        for (module, paths) in &self.paths {
            let Some(from) = child(module) else { continue };
            let used = paths.iter().filter_map(|path| child(path).or_else(|| passed_on(path)));
            graph.entry(from.clone()).or_default().extend(used.filter(|to| *to != from));
        }
        graph
    }

    fn is_folder(&self, module: &[String]) -> bool {
        self.paths.keys().any(|other| other.len() > module.len() && other.starts_with(module))
    }
}

/// The crates of the product, by their directories.
fn crates() -> BTreeMap<String, Crate> {
    let mut crates = BTreeMap::<String, Crate>::new();
    for source in sources().iter().filter(|source| source.is_rust() && !source.is_test_file()) {
        let name = source.name();
        let Some((dir, file)) = name.trim_end_matches(".rs").split_once("/src/") else { continue };
        if !["engine", "ctl", "nbd-server"].iter().any(|top| dir.starts_with(top)) || file == "main" {
            continue;
        }
        let module = file.split('/').filter(|part| !["mod", "lib"].contains(part)).map(str::to_owned);
        let found = crates.entry(dir.to_owned()).or_default();
        found.add(module.collect(), &code_of(source));
        if file == "lib" {
            found.head =
                source.text.lines().map_while(|line| line.strip_prefix("//!")).collect::<Vec<_>>().join("\n");
        }
    }
    crates
}

fn code_of(source: &Source) -> String {
    source.production().flat_map(|(_, line)| [line.split("//").next().unwrap_or_default(), "\n"]).collect()
}

/// The paths within the crate that the code of `module` names: those after `crate::`, `super::`, `self::` and `use`.
fn paths_in(code: &str, module: &[String]) -> Vec<Module> {
    let spaced = ["::", "{", "}", ",", ";"]
        .iter()
        .fold(code.to_owned(), |text, mark| text.replace(mark, &format!(" {mark} ")));
    let is_token = |c: char| c.is_alphanumeric() || "_:{},;".contains(c);
    let tokens: Vec<&str> = spaced.split(|c| !is_token(c)).filter(|token| !token.is_empty()).collect();
    let mut rest = tokens.as_slice();
    let mut paths = Vec::new();
    while let [first, others @ ..] = rest {
        match (*first, others.first()) {
            ("use", _) => rest = tree(others, module.to_vec(), &mut paths),
            ("crate" | "super" | "self", Some(&"::")) => rest = tree(rest, module.to_vec(), &mut paths),
            _ => rest = others,
        }
    }
    paths
}

/// Reads one path, with its branches in braces, and returns the tokens after it.
fn tree<'t>(mut tokens: &'t [&'t str], mut path: Module, paths: &mut Vec<Module>) -> &'t [&'t str] {
    while let [first, rest @ ..] = tokens {
        tokens = rest;
        match *first {
            "{" => {
                while let [next, rest @ ..] = tokens {
                    match *next {
                        "}" => return rest,
                        "," => tokens = rest,
                        "as" => tokens = rest.get(1..).unwrap_or_default(),
                        _ => tokens = tree(tokens, path.clone(), paths),
                    }
                }
            }
            "crate" => path.clear(),
            "super" => drop(path.pop()),
            "self" => {}
            name => path.push(name.to_owned()),
        }
        match tokens {
            ["::", rest @ ..] => tokens = rest,
            _ => break,
        }
    }
    paths.push(path);
    tokens
}

/// The sets of names that import each other, directly or through others.
fn circles(graph: &Graph) -> BTreeSet<BTreeSet<&String>> {
    let reach = |from| {
        let mut seen = BTreeSet::new();
        let mut open = vec![from];
        while let Some(name) = open.pop() {
            open.extend(graph.get::<String>(name).into_iter().flatten().filter(|next| seen.insert(*next)));
        }
        seen
    };
    let circle_of =
        |name| reach(name).into_iter().filter(|other| reach(other).contains(name)).collect::<BTreeSet<_>>();
    graph.keys().map(circle_of).filter(|circle| !circle.is_empty()).collect()
}

/// A crate whose lib.rs has a line such as `daemon -> admin -> events` has floors: a module uses only those after it.
#[test]
fn a_floor_uses_only_the_floors_below_it() {
    let mut findings = Vec::new();
    let mut with_floors = Vec::new();
    for (dir, found) in crates() {
        let lines: Vec<&str> = found.head.lines().filter(|line| line.contains(" -> ")).collect();
        let floors: Vec<&str> = lines.iter().flat_map(|line| line.split("->")).map(str::trim).collect();
        let floor = |name: &str| floors.iter().position(|floor| floor.split(", ").any(|one| one == name));
        if !floors.is_empty() {
            for (from, used) in found.graph(&[]).iter() {
                if floor(from).is_none() {
                    findings.push(format!("{dir}/src/lib.rs does not give `{from}` a floor"));
                }
                let upwards = used.iter().filter(|to| floor(to) <= floor(from));
                findings
                    .extend(upwards.map(|to| format!("{dir}: `{from}` uses `{to}`, which is not below it")));
            }
        }
        with_floors.extend((!floors.is_empty()).then_some(dir));
    }
    assert!(with_floors.iter().any(|dir| dir == "ctl/node"), "only {with_floors:?} have floors");
    report(&findings);
}

#[test]
fn no_circle_joins_two_folders_or_many_files() {
    let mut findings = Vec::new();
    for (dir, found) in crates() {
        for folder in found.paths.keys() {
            for circle in circles(&found.graph(folder)) {
                let is_folder =
                    |name: &String| found.is_folder(&[folder, std::slice::from_ref(name)].concat());
                if circle.len() > CIRCLE_FILES_MAX || circle.iter().filter(|name| is_folder(name)).count() > 1
                {
                    findings.push(format!("{dir}/src/{}: {circle:?} import each other", folder.join("/")));
                }
            }
        }
    }
    report(&findings);
}

#[test]
fn a_circle_is_found_through_super_braces_and_what_a_parent_passes_on() {
    let module = |path: &str| path.split_terminator('/').map(str::to_owned).collect::<Module>();
    let mut found = Crate::default();
    found.add(module(""), "pub use a::Thing; fn own() {}");
    found.add(module("a"), "use crate::{b::{self as c, Item}, own};");
    found.add(module("b"), "");
    found.add(module("b/inner"), "fn f() { super::super::c::g(); }");
    found.add(module("c"), "use std::a::B; use crate::own;");
    assert_eq!(circles(&found.graph(&[])).len(), 0);
    found.add(module("c"), "use crate::Thing;");
    let graph = found.graph(&[]);
    let circles: Vec<Vec<&String>> = circles(&graph).into_iter().map(Vec::from_iter).collect();
    assert_eq!(circles, [["a", "b", "c"]]);
}
