//! Decodes a config file as editors and other systems save it: UTF-8 or UTF-16, with or without a byte order mark. A
//! file that cannot be decoded with certainty is refused, with advice on what to do.

use std::fs::File;
use std::io::{self, ErrorKind, Read};
use std::path::Path;

use crate::errors::InvalidValue;

/// A longer file is not a config: the path probably names a disk or an image.
const FILE_BYTES_MAX: u64 = 16 << 20;

/// The bytes of a config file.
pub(super) fn read(path: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    if File::open(path)?.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes)? as u64 > FILE_BYTES_MAX {
        return Err(io::Error::other(format!("it has more than {} MiB", FILE_BYTES_MAX >> 20)));
    }
    Ok(bytes)
}

/// What to do when [`read`] fails.
pub(super) fn how_to_read(error: &io::Error) -> &'static str {
    match error.kind() {
        ErrorKind::PermissionDenied => "run the command as root (sudo), or let this user read the file",
        ErrorKind::NotFound => "give the path of a node.toml; `blkrepl init --listen` and `join` write one",
        _ => "give the path of a node.toml",
    }
}

/// Decodes the bytes of a config file as UTF-8, or as UTF-16 if they begin with its byte order mark.
///
/// # Errors
/// A sentence that says why the bytes cannot be decoded.
pub fn decode(bytes: &[u8]) -> Result<String, InvalidValue> {
    let text = match bytes {
        [0xef, 0xbb, 0xbf, text @ ..] => utf8(text),
        [0xff, 0xfe, text @ ..] => utf16(text, u16::from_le_bytes),
        [0xfe, 0xff, text @ ..] => utf16(text, u16::from_be_bytes),
        _ if bytes.contains(&0) => Err(InvalidValue(
            "it has zero bytes, so it is not UTF-8 text; save it as UTF-8 and try again".to_string(),
        )),
        _ => utf8(bytes),
    }?;
    // Accept files whose lines end with CR alone. TOML has no other use for a lone CR.
    Ok(if text.contains('\n') { text } else { text.replace('\r', "\n") })
}

fn utf8(bytes: &[u8]) -> Result<String, InvalidValue> {
    std::str::from_utf8(bytes).map(str::to_owned).or_else(|error| {
        let text = String::from_utf8_lossy(bytes);
        // A comment in Latin-1 changes no value.
        let is_certain =
            |all: toml::Table| !all.is_empty() && !format!("{all:?}").contains(char::REPLACEMENT_CHARACTER);
        if text.parse().is_ok_and(is_certain) {
            return Ok(text.into_owned());
        }
        let line = 1 + bytes[..error.valid_up_to()].iter().filter(|byte| **byte == b'\n').count();
        Err(InvalidValue(format!(
            "line {line} has a character that is not in UTF-8; save the file as UTF-8 and try again"
        )))
    })
}

fn utf16(bytes: &[u8], unit: fn([u8; 2]) -> u16) -> Result<String, InvalidValue> {
    let cut = || "it begins as UTF-16 but is not valid UTF-16; save it as UTF-8 and try again".to_string();
    let (pairs, rest) = bytes.as_chunks::<2>();
    if !rest.is_empty() {
        return Err(InvalidValue(cut()));
    }
    char::decode_utf16(pairs.iter().copied().map(unit))
        .collect::<Result<_, _>>()
        .map_err(|_| InvalidValue(cut()))
}

/// Reads TOML.
///
/// # Errors
/// The line, what is wrong there, and any look-alike character in the text.
pub fn from_toml<T: serde::de::DeserializeOwned>(text: &str) -> Result<T, InvalidValue> {
    toml::from_str(text).map_err(|error| {
        let told = std::iter::once(error.to_string().trim_end().to_owned()).chain(advice(text, &error));
        InvalidValue(told.collect::<Vec<_>>().join("\n"))
    })
}

/// What may help with an error of the TOML parser in `text`.
pub fn advice(text: &str, error: &toml::de::Error) -> impl Iterator<Item = String> + use<> {
    fix(text, error).into_iter().chain(look_alike(text))
}

/// Suggests a correction for common mistakes, since the parser only says what it expected.
fn fix(text: &str, error: &toml::de::Error) -> Option<String> {
    let message = error.message();
    let span = error.span()?;
    let found = text.get(span.clone())?;
    let bare = found.trim_matches(['"', '\'']).trim();
    let line = text.get(text.get(..span.start)?.rfind('\n').map_or(0, |at| at + 1)..)?;
    let is_string = message.starts_with("invalid type: string");
    if text.trim().is_empty() {
        Some("the file is empty; write it again, or restore it".into())
    } else if line.trim_start().starts_with("```") {
        Some("delete the lines with ```; they belong to the page that the text was copied from".into())
    } else if is_string && (bare.parse::<u64>().is_ok() || bare.parse::<bool>().is_ok()) {
        Some(format!("write {bare} without quotation marks"))
    } else if let Some(key) = message.strip_prefix("missing field ") {
        Some(format!("add {key}: it is required"))
    } else {
        let plain = bare.trim_end_matches('.').to_lowercase().replace('-', "_");
        let (_, allowed) = message.split_once("expected")?;
        allowed.contains(&format!("`{plain}`")).then(|| format!("write it as {plain}"))
    }
}

/// Finds a character that looks like a plain one but is not, as left by word processors and web pages. Returns its line
/// and what to type instead. Meant for a text that failed to parse.
fn look_alike(text: &str) -> Option<String> {
    text.lines().zip(1..).find_map(|(line, number)| {
        let (found, name, right) = line.chars().find_map(|c| {
            let (name, right) = match c {
                '\u{a0}' | '\u{2000}'..='\u{200a}' | '\u{202f}' | '\u{205f}' | '\u{3000}' => {
                    ("a space of a special kind", "type a plain space")
                }
                '\u{200b}'..='\u{200f}' | '\u{2060}' | '\u{feff}' => ("an invisible character", "delete it"),
                '\u{2018}'..='\u{201f}' | '\u{ab}' | '\u{bb}' => {
                    ("a printer's quotation mark", "type a plain \"")
                }
                '\u{2010}'..='\u{2015}' | '\u{2212}' => ("a dash", "type a plain -"),
                '\u{ff01}'..='\u{ff5e}' => ("a full-width character", "type the plain one"),
                _ => return None,
            };
            Some((c, name, right))
        })?;
        Some(format!("line {number} has {name} (U+{:04X}); {right}", u32::from(found)))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = "[node]\r\nname = \"n\u{e4}\u{1f600}\"\n";

    fn utf16_of(text: &str, bytes: fn(u16) -> [u8; 2]) -> Vec<u8> {
        "\u{feff}".encode_utf16().chain(text.encode_utf16()).flat_map(bytes).collect()
    }

    #[test]
    fn one_text_is_read_from_every_way_to_save_it() {
        let marked = [b"\xef\xbb\xbf", TEXT.as_bytes()].concat();
        let saved = [TEXT.into(), marked, utf16_of(TEXT, u16::to_le_bytes), utf16_of(TEXT, u16::to_be_bytes)];
        for bytes in saved {
            assert_eq!(decode(&bytes).as_deref(), Ok(TEXT));
        }
        assert_eq!(decode(b"").as_deref(), Ok(""));
        assert_eq!(decode(b"a = 1 # Z\xfcrich").as_deref(), Ok("a = 1 # Z\u{fffd}rich"));
    }

    #[test]
    fn what_is_not_certain_is_refused_with_its_line() {
        let unmarked: Vec<u8> = TEXT.encode_utf16().flat_map(u16::to_le_bytes).collect();
        let cut = &utf16_of(TEXT, u16::to_le_bytes)[..21];
        let half_a_pair = [0xff, 0xfe, 0x3d, 0xd8, 0x20, 0x00];
        for (bytes, said) in [
            (&b"a\nb\n\xe4 = 1"[..], "line 3 "),
            (b"a = '''\n# \xe4'''", "line 2 "),
            (b"[a]\n'\xe4' = 1", "line 2 "),
            (b"#secr\xe9t", "line 1 "),
            (&unmarked, "zero bytes"),
            (cut, "UTF-16"),
            (&half_a_pair, "UTF-16"),
        ] {
            let error = decode(bytes).unwrap_err();
            assert!(error.to_string().contains(said) && error.to_string().contains("save"), "{error}");
        }
    }

    #[test]
    fn what_people_type_is_read_or_refused_with_what_to_type() {
        let good = "[node]\nid = 1\nname = 'n'\nkind = 'data'\n[listen]\ncontrol = 'n:1'\npeer = 'n:2'\n";
        let read = |text: &str| {
            let config = super::super::parse(Path::new("/node.toml"), &decode(text.as_bytes()).unwrap());
            config.map_err(|error| error.to_string())
        };
        assert_eq!(read(&good.replace('\n', "\r")), Ok(read(good).unwrap()));
        for (from, to, said) in [
            (good, "\n", "is empty"),
            ("[node]", "```toml\n[node]", "delete the lines"),
            ("= 1", "= '1'", "write 1 without"),
            ("kind = 'data'", "", "add `kind`"),
            ("'data'", "'Data.'", "write it as data"),
            ("peer", "Peer", "write it as peer"),
            ("data", "\u{ff44}ata", "full-width"),
        ] {
            let error = read(&good.replace(from, to)).unwrap_err();
            assert!(error.contains(said), "{error}");
        }
        assert!(super::read(Path::new("/dev/zero")).is_err());
    }

    #[test]
    fn look_alikes_are_named_with_their_line() {
        assert_eq!(look_alike("a = 1\nb = \"x\"\n"), None);
        for (text, said) in [
            ("a = 1\nb\u{a0}= 2", "line 2 has a space of a special kind (U+00A0); type a plain space"),
            ("a = \u{201c}x\u{201d}", "line 1 has a printer's quotation mark (U+201C); type a plain \""),
            ("a = \u{2212}1", "line 1 has a dash (U+2212); type a plain -"),
            ("a\u{200b} = 1", "line 1 has an invisible character (U+200B); delete it"),
        ] {
            assert_eq!(look_alike(text).as_deref(), Some(said));
        }
    }
}
