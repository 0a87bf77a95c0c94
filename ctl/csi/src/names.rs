//! The names under which blkrepl knows the things of a platform. Stored clusters depend on each of them.

use blkrepl_cluster::grants::HOST_SUFFIX;
use blkrepl_host::config::check_name;

pub(crate) const DRIVER: &str = "csi.blkrepl.io";

/// The name of a volume, a snapshot or a zone.
pub(crate) fn safe(name: &str) -> String {
    check_name(name).map_or_else(|_| hashed(name), |()| name.into())
}

/// The name of the node on a machine.
pub(crate) fn node(machine: &str) -> String {
    let fits = check_name(&format!("{machine}{HOST_SUFFIX}")).is_ok() && !machine.ends_with(HOST_SUFFIX);
    if fits { machine.into() } else { hashed(machine) }
}

/// The name of the agent on a machine.
pub(crate) fn host(machine: &str) -> String {
    node(machine) + HOST_SUFFIX
}

/// The readable beginning of a name, and a hash of all of it.
pub(crate) fn hashed(name: &str) -> String {
    let kept = name.chars().filter(|c| c.is_ascii_alphanumeric() || *c == '-').skip_while(|c| *c == '-');
    String::from_iter(kept.take(32)) + &blake3::hash(name.as_bytes()).to_hex()[..24]
}

#[cfg(test)]
mod tests {
    use super::*;

    proptest::proptest! {
        #[test]
        fn any_text_gives_valid_names_that_differ(name in "\\PC{0,80}|[a-z.-]{50,70}") {
            for of in [safe, node, host] {
                assert!(check_name(&of(&name)).is_ok());
                assert_ne!(of(&name), of(&format!("{name}x")));
            }
            assert_ne!(node(&host(&name)), host(&name));
        }
    }

    #[test]
    fn ordinary_names_stay_and_the_hash_is_fixed() {
        assert_eq!(
            [safe("pvc-1"), node("a.b"), host("a.b"), safe("")],
            ["pvc-1", "a.b", "a.b.host", "af1349b9f5f9a1a6a0404dea"]
        );
    }
}
