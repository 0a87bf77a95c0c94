//! Decodes the files of keys and certificates, tokens, and the list of nodes in a client's folder.
//!
//! All that counts in them is ASCII. So unlike a config, they are never refused for their encoding.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

/// Most bytes that are read of a file. This is enough for a system's bundle of all public authorities.
const FILE_LEN_MAX: u64 = 1 << 20;

/// How a text is saved.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Encoding {
    /// UTF-8, or any other encoding that has ASCII as it is.
    Bytes,
    /// UTF-16, with the low byte first.
    Little,
    /// UTF-16, with the high byte first.
    Big,
}

impl Encoding {
    /// Tells the encoding by the byte order mark, or else by the zero byte of a first character in ASCII.
    #[must_use]
    pub fn of(bytes: &[u8]) -> Self {
        match bytes {
            [0xff, 0xfe, ..] | [1..=0x7f, 0, ..] => Self::Little,
            [0xfe, 0xff, ..] | [0, 1..=0x7f, ..] => Self::Big,
            _ => Self::Bytes,
        }
    }

    /// The bytes to append to a file in this encoding.
    #[must_use]
    pub fn encode(self, text: &str) -> Vec<u8> {
        match self {
            Self::Bytes => text.into(),
            Self::Little => text.encode_utf16().flat_map(u16::to_le_bytes).collect(),
            Self::Big => text.encode_utf16().flat_map(u16::to_be_bytes).collect(),
        }
    }
}

/// The text of `bytes`, without byte order marks, indentation and carriage returns. What cannot be decoded becomes the
/// replacement character.
#[must_use]
pub fn decode(bytes: &[u8]) -> String {
    let wide = |unit: fn([u8; 2]) -> u16| {
        String::from_utf16_lossy(&Vec::from_iter(bytes.as_chunks().0.iter().copied().map(unit)))
    };
    let text = match Encoding::of(bytes) {
        Encoding::Bytes => String::from_utf8_lossy(bytes).into_owned(),
        Encoding::Little => wide(u16::from_le_bytes),
        Encoding::Big => wide(u16::from_be_bytes),
    };
    let text = text.replace('\u{feff}', "").replace("\r\n", "\n");
    Vec::from_iter(text.split(['\n', '\r']).map(str::trim)).join("\n")
}

/// Reads and [decodes](decode) the first MiB of `input`.
///
/// # Errors
/// Reading fails.
pub fn read(input: impl Read) -> io::Result<String> {
    let mut bytes = Vec::new();
    input.take(FILE_LEN_MAX).read_to_end(&mut bytes)?;
    Ok(decode(&bytes))
}

/// The token in a file's `text`, without the lines that are comments. A mail program may have broken its line.
#[must_use]
pub fn token(text: &str) -> String {
    text.lines()
        .filter(|line| !line.starts_with('#'))
        .flat_map(str::chars)
        .filter(char::is_ascii_graphic)
        .collect()
}

/// [Reads](read) a file.
///
/// # Errors
/// The file cannot be opened or read.
pub fn read_file(path: &Path) -> io::Result<String> {
    read(File::open(path)?)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_text_is_the_same_however_it_is_saved() {
        for encoding in [Encoding::Bytes, Encoding::Little, Encoding::Big] {
            for saved in ["a b\nc\n", "\u{feff}a b\r\nc\r\n", "  a b \r\tc\r"] {
                let bytes = encoding.encode(saved);
                assert_eq!(Encoding::of(&bytes), encoding);
                assert_eq!(decode(&bytes), "a b\nc\n", "{encoding:?} {saved:?}");
            }
        }
        assert_eq!(decode(b"# Z\xfcrich\nc"), "# Z\u{fffd}rich\nc");
        assert_eq!(token(&decode(b"# Z\xfcrich\r\nab \r\n cd\n  # n2")), "abcd");
    }

    proptest! {
        #[test]
        fn any_bytes_are_decoded(bytes in any::<Vec<u8>>()) {
            prop_assert!(!decode(&bytes).contains('\r'));
        }
    }
}
