//! The tables of docs/reference/config.md are generated from the structs that `node.toml` is read into. The line
//! `<!-- keys: SECTION... -->` in the page asks for a table. `example_config` checks the defaults against the parser.

use std::fs;

use blkrepl_tests::binary::workspace;

use crate::generated;

const PAGE: &str = "docs/reference/config.md";
/// Each section of `node.toml`, with the module of `config` and the struct that define it.
const SECTIONS: [(&str, &str, &str); 10] = [
    ("node", "raw", "RawNode"),
    ("listen", "raw", "RawListen"),
    ("log", "raw", "RawLog"),
    ("timing", "raw", "RawTiming"),
    ("nbd", "raw", "RawNbd"),
    ("cluster", "raw", "RawFounder"),
    ("volume.NAME", "raw", "RawVolume"),
    ("admin", "admin", "AdminConfig"),
    ("services", "services", "ServicesConfig"),
    ("tls", "tls", "TlsConfig"),
];

/// One row for each field of the section's struct.
fn rows(section: &str) -> String {
    let (_, module, name) =
        SECTIONS.iter().find(|known| known.0 == section).expect("SECTIONS has the section");
    let source = fs::read_to_string(workspace().join(format!("ctl/host/src/config/{module}.rs")))
        .expect("the module exists");
    let (_, fields) = source.split_once(&format!("struct {name} {{\n")).expect("the module has the struct");
    let mut rows = String::new();
    let mut comment = Vec::new();
    for line in fields.lines().take_while(|line| *line != "}").map(str::trim) {
        if let Some(text) = line.strip_prefix("/// ") {
            comment.push(text);
        } else if let Some((field, _)) = line.split_once(": ") {
            let key = format!("{section}.{}", field.rsplit(' ').next().unwrap_or(field));
            rows += &row(&key, &std::mem::take(&mut comment).join(" ")).unwrap_or_else(|| {
                panic!("{key} needs the comment `MEANING. Values: TYPE. Default: VALUE.`")
            });
        }
    }
    rows
}

fn row(key: &str, comment: &str) -> Option<String> {
    let (meaning, rest) = comment.split_once(" Values: ")?;
    let (values, default) = rest.strip_suffix('.')?.split_once(". Default: ")?;
    // In the sources, a link starts at the top of the repository.
    let meaning = meaning.replace(PAGE, "").replace("](docs/", "](../");
    Some(format!("| `{key}` | {values} | {default} | {meaning} |\n"))
}

#[test]
fn the_reference_of_settings_matches_their_definitions() {
    let page = fs::read_to_string(workspace().join(PAGE)).unwrap();
    let mut wanted = Vec::new();
    for paragraph in page.split("\n\n").filter(|paragraph| !paragraph.starts_with("| key |")) {
        wanted.push(paragraph.to_owned());
        if let Some(sections) =
            paragraph.strip_prefix("<!-- keys: ").and_then(|rest| rest.strip_suffix(" -->"))
        {
            let rows: String = sections.split(' ').map(rows).collect();
            wanted.push(format!(
                "| key | type, limits | default | meaning |\n|---|---|---|---|\n{}",
                rows.trim_end()
            ));
        }
    }
    generated::check(PAGE, &wanted.join("\n\n"));
}
