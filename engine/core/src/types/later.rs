//! Serde helpers for fields and variants that were added after the first release. That release's compact encoding
//! identifies fields by position (`blkrepl_cluster::codec`), and cannot hold the additions. The encoding with field
//! names can.

use serde::de::{Deserialize, Error as _};
use serde::ser::Error as _;
use serde::{Deserializer, Serialize, Serializer};

/// Serializes a field that was added after the first release. In the compact (positional) encoding the field takes no
/// bytes and must have its default value; any other value is an error.
pub fn serialize<T, S>(value: &T, out: S) -> Result<S::Ok, S::Error>
where
    T: Serialize + Default + PartialEq,
    S: Serializer,
{
    if out.is_human_readable() {
        value.serialize(out)
    } else if *value == T::default() {
        out.serialize_unit()
    } else {
        Err(S::Error::custom("the compact body has no such field"))
    }
}

/// The counterpart of `serialize`.
pub fn deserialize<'de, T, D>(from: D) -> Result<T, D::Error>
where
    T: Deserialize<'de> + Default,
    D: Deserializer<'de>,
{
    if from.is_human_readable() { T::deserialize(from) } else { Ok(T::default()) }
}

/// Serde helpers for the content of an added enum variant. They make the compact encoding refuse that variant.
pub mod variant {
    use super::*;

    /// Serializes the value normally in the encoding with field names, and returns an error in the compact encoding.
    pub fn serialize<T: Serialize, S: Serializer>(value: &T, out: S) -> Result<S::Ok, S::Error> {
        if out.is_human_readable() {
            value.serialize(out)
        } else {
            Err(S::Error::custom("the compact body has no such variant"))
        }
    }

    /// The counterpart of `serialize`.
    pub fn deserialize<'de, T, D>(from: D) -> Result<T, D::Error>
    where
        T: Deserialize<'de>,
        D: Deserializer<'de>,
    {
        if from.is_human_readable() {
            T::deserialize(from)
        } else {
            Err(D::Error::custom("the compact body has no such variant"))
        }
    }
}
