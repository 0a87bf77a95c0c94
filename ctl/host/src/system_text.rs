//! Reads system files that are usually, but not always, valid UTF-8. A name of a file or process may hold any byte, and
//! a comment may be Latin-1. One such byte must not make the whole file count as empty.

use std::ffi::OsString;
use std::fmt::Write;
use std::io;
use std::os::unix::ffi::OsStringExt;
use std::path::Path;

use serde::de::DeserializeOwned;

/// Reads a file, and escapes bytes that are not UTF-8 in the form that [`unescape`] reads.
///
/// # Errors
/// Any error of the file system.
pub fn read(path: impl AsRef<Path>) -> io::Result<String> {
    std::fs::read(path).map(|bytes| escape(&bytes))
}

/// Bytes that are not UTF-8 become a backslash and three octal digits.
pub fn escape(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        text += chunk.valid();
        for byte in chunk.invalid() {
            let _never_fails = write!(text, "\\{byte:03o}");
        }
    }
    text
}

/// Decodes a field of fstab, or of the kernel's tables of mounts and swap areas. They write blanks, tabs, line ends and
/// backslashes as a backslash and three octal digits.
pub fn unescape(text: &str) -> OsString {
    let bytes = text.as_bytes();
    let mut out = Vec::with_capacity(bytes.len());
    let mut at = 0;
    while let Some(&byte) = bytes.get(at) {
        let digits = if byte == b'\\' { bytes.get(at + 1..at + 4) } else { None };
        let code = digits.and_then(|d| u8::from_str_radix(std::str::from_utf8(d).ok()?, 8).ok());
        out.push(code.unwrap_or(byte));
        at += if code.is_some() { 4 } else { 1 };
    }
    OsString::from_vec(out)
}

/// Parses the JSON that a tool has printed. Tools copy names and labels into it byte by byte. [`escape`] or the tool
/// then writes escapes that JSON does not have, such as `\351` and `\xe9`. These stay in the strings as text.
///
/// # Errors
/// The text is no JSON of this type.
pub fn parse_json<T: DeserializeOwned>(text: &str) -> serde_json::Result<T> {
    let mut json = String::with_capacity(text.len());
    let mut chars = text.chars();
    while let Some(next) = chars.next() {
        json.push(next);
        if let Some(escaped) = (next == '\\').then(|| chars.next()).flatten() {
            json.extend((!r#""\/bfnrtu"#.contains(escaped)).then_some('\\'));
            json.push(escaped);
        }
    }
    serde_json::from_slice(json.as_bytes())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn a_name_of_any_bytes_comes_back(name in prop::collection::vec(any::<u8>(), 0..40)) {
            let of_kernel = |byte: &u8| if *byte == b'\\' { br"\134".to_vec() } else { vec![*byte] };
            let field: Vec<u8> = name.iter().flat_map(of_kernel).collect();
            prop_assert_eq!(unescape(&escape(&field)).into_vec(), name);
        }

        #[test]
        fn json_with_any_bytes_in_a_string_is_read(text: String, byte in 0x80..=0xffu8) {
            let json = serde_json::to_vec(&text).unwrap();
            prop_assert_eq!(&parse_json::<String>(&escape(&json)).unwrap(), &text);
            let with_byte = escape(&[&json[..json.len() - 1], &[byte, b'"']].concat());
            prop_assert_eq!(parse_json::<String>(&with_byte).unwrap(), format!("{text}\\{byte:o}"));
        }
    }

    #[test]
    fn what_is_no_escape_stays() {
        assert_eq!(unescape("\\9\\04"), "\\9\\04");
    }
}
