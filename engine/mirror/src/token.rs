//! The token that an operator carries from one site to the other.

use std::fmt;
use std::str::FromStr;

use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use blkrepl_cluster::codec;
use blkrepl_cluster::mirrors::{Dials, FarNode, FarSite, MirrorSettings, Pairing, VolumeKey};
use serde::{Deserialize, Serialize};

use crate::message::Release;
use crate::trouble::{Result, Trouble, TroubleKind};

const PREFIX: &str = "blkrepl-mirror-";
/// The longest token, in characters.
const TEXT_LEN_MAX: usize = 32 << 10;

/// Lets one cluster become the far site of one mirror, once.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Token {
    /// The release that has made the token.
    pub release: Release,
    /// The id of the mirror.
    pub id: u128,
    /// Its name.
    pub name: String,
    /// Its volumes.
    pub volumes: Vec<TokenVolume>,
    /// Their keys; empty unless the volumes were changed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub keys: Vec<VolumeKey>,
    /// Its settings.
    pub settings: MirrorSettings,
    /// The site that has made the token is the source, so an empty site may join it.
    pub is_source: bool,
    /// The nodes of that site.
    pub nodes: Vec<FarNode>,
    /// Where the joining site dials that site.
    pub dials: Dials,
    /// What the joining site shows in its first session.
    pub secret: u128,
    /// The secret admits no new site, because the mirror has a far site that is connected.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_for_far_site: bool,
}

/// A volume of a mirror.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenVolume {
    /// Its name at the site that has made the token.
    pub name: String,
    /// Its size in bytes.
    pub size: u64,
}

/// The part of a token that every release must keep.
#[derive(Deserialize)]
struct Maker {
    release: Release,
}

/// The hash of a token's secret. The site that has made the token keeps only this hash.
#[must_use]
pub fn hash_of(secret: u128) -> u128 {
    u128::from_le_bytes(blake3::hash(&secret.to_le_bytes()).as_bytes().as_chunks().0[0])
}

impl Token {
    /// What the joining site knows of the far site at first.
    #[must_use]
    pub fn far_site(&self) -> FarSite {
        let pairing = Some(Pairing::Joining { secret: self.secret });
        FarSite { nodes: self.nodes.clone(), dials: self.dials.clone(), pairing }
    }
}

impl fmt::Display for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let bytes = codec::encode_as(codec::NAMED, self).map_err(|_| fmt::Error)?;
        write!(f, "{PREFIX}{}", BASE64_URL_SAFE_NO_PAD.encode(bytes))
    }
}

impl FromStr for Token {
    type Err = Trouble;

    /// Ignores whitespace, because a terminal or a mail program may have broken the token into lines.
    fn from_str(text: &str) -> Result<Self> {
        let wrong = || {
            TroubleKind::Refused.with(format!(
                "this is no token of a mirror, or not all of one: it is what `blkrepl mirror create` prints, from \
                 {PREFIX} on"
            ))
        };
        let text: String = text.chars().filter(|c| !c.is_whitespace()).take(TEXT_LEN_MAX).collect();
        let bytes = text.strip_prefix(PREFIX).and_then(|text| BASE64_URL_SAFE_NO_PAD.decode(text).ok());
        let bytes = bytes.ok_or_else(wrong)?;
        Release::ours().agree(&codec::decode::<Maker>(&bytes).map_err(|_| wrong())?.release)?;
        let is_sound = |token: &Self| token.far_site().check().and(token.settings.check()).is_ok();
        codec::decode(&bytes).ok().filter(is_sound).ok_or_else(wrong)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_survives_line_breaks_and_a_cut_or_foreign_one_is_refused() {
        let mut token = Token {
            release: Release::ours(),
            id: u128::MAX,
            name: "shop".into(),
            volumes: vec![TokenVolume { name: "db".into(), size: 1 << 30 }],
            keys: Vec::new(),
            settings: MirrorSettings::every(60),
            is_source: true,
            nodes: Vec::new(),
            dials: Dials::At(vec!["[::1]:7000".into()]),
            secret: u128::MAX - 1,
            is_for_far_site: false,
        };
        let text = token.to_string();
        assert_eq!(format!(" {}\r\n{}\n", &text[..70], &text[70..]).parse(), Ok(token.clone()));
        assert!(text[..text.len() - 1].parse::<Token>().unwrap_err().text.contains("not all of one"));
        token.release.oldest = 4;
        token.release.newest = 4;
        assert!(token.to_string().parse::<Token>().unwrap_err().text.contains("upgrade the older site"));
    }
}
