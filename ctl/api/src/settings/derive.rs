//! Turns the rows of `table.rs` into types. Each group gets a *view*, which has every value, and a *change*, which has
//! the values that a command names.

use blkrepl_cluster::{ClusterOp, ClusterState, VolumeRecord};
use blkrepl_core::types::VolumeId;

use crate::events::EventKind;

/// How the cluster keeps an option, and what it says about the option.
pub(super) struct Keeping<T> {
    pub(super) read: fn(&ClusterState, &VolumeRecord) -> T,
    /// The operation that takes a volume from the first value to the second, if one is needed.
    pub(super) write: fn(VolumeId, T, T) -> Option<ClusterOp>,
    /// The event of a change.
    pub(super) event: EventKind,
    /// The answer to a change, given the volume's name.
    pub(super) told: fn(&str, T) -> String,
    /// The line of `volume show`, if the value is worth one.
    pub(super) line: fn(T) -> Option<String>,
}

/// The key of a cluster file for the setting with this flag.
pub(super) fn key_of(flag: &str) -> String {
    flag.replace('-', "_")
}

/// What both groups have.
macro_rules! group {
    (
        $(#[$change_meta:meta])* struct $change:ident { $($more:tt)* }
        $(#[$view_meta:meta])* struct $view:ident;
        $({ $(#[$help:meta])* $flag:literal, $level:expr, $(#[$json:meta])* $field:ident: $type:ty as $kind:ty })*
    ) => {
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Args)]
        #[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
        $(#[$change_meta])*
        pub struct $change {
            $(
                $(#[$help])*
                #[arg(long = $flag, value_name = <$kind>::NAME, value_parser = <$kind>::flag_parser())]
                #[arg(ignore_case = true)]
                #[serde(default, skip_serializing_if = "Option::is_none")]
                pub $field: Option<$type>,
            )*
            $($more)*
        }

        #[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
        #[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
        $(#[$view_meta])*
        pub struct $view {
            $($(#[$json])* pub $field: $type,)*
        }

        #[allow(clippy::needless_update, reason = "a change may have more fields than rows")]
        impl $view {
            /// The change that gives any volume these values.
            pub fn as_change(self) -> $change {
                $change { $($field: Some(self.$field),)* ..Default::default() }
            }

            /// The change that has the values of `new` which differ from these.
            pub fn change_to(self, new: Self) -> $change {
                $change { $($field: (new.$field != self.$field).then_some(new.$field),)* ..Default::default() }
            }

            /// Each key of a cluster file, with its value.
            pub fn keys(self) -> Vec<(String, String)> {
                vec![$((key_of($flag), <$kind>::exact(self.$field))),*]
            }

            /// Reads the value of a key of a cluster file. Returns false if this group has no such key.
            ///
            /// # Errors
            /// Says what the key takes.
            pub fn set_key(&mut self, key: &str, text: &str) -> Result<bool, Refusal> {
                $(if key == key_of($flag) {
                    self.$field = <$kind>::parse_in_file(text)?;
                    return Ok(true);
                })*
                Ok(false)
            }
        }

        impl $change {
            /// True if no value is given.
            pub fn is_empty(&self) -> bool {
                *self == Self::default()
            }

            /// Takes from `other` the values that this change leaves open.
            pub fn fill_from(&mut self, other: Self) {
                $(self.$field = self.$field.or(other.$field);)*
            }

            /// Each key that is given but needs a higher feature level than `level`, with the refusal for it.
            pub fn beyond(&self, level: u32) -> Vec<(String, Refusal)> {
                let mut refused = Vec::new();
                $(if self.$field.is_some()
                    && let Err(why) = Refusal::unless_level(level, $level, concat!("keep the setting ", $flag))
                {
                    refused.push((key_of($flag), why));
                })*
                refused
            }

            pub(crate) fn compare(&self, has: $view, found: &mut Differences) {
                $(found.add($flag, has.$field, self.$field, <$kind>::exact);)*
            }
        }
    };
}

/// The group that replicas follow. A row ends with its field of `VolumeSettings`.
macro_rules! settings {
    (
        more { $($more_field:ident),* } { $($more:tt)* }
        $({
            $(#[$help:meta])* $flag:literal, $level:expr,
            $(#[$json:meta])* $field:ident: $type:ty as $kind:ty, in $kept:ident
        })*
    ) => {
        group! {
            /// The settings of a [`VolumeSpec`](crate::VolumeSpec). The comment of a field is the help of its flag.
            #[serde(deny_unknown_fields)]
            struct SettingsChange { $($more)* }
            /// Settings of a volume.
            struct SettingsView;
            $({ $(#[$help])* $flag, $level, $(#[$json])* $field: $type as $kind })*
        }

        impl SettingsChange {
            /// Returns the settings `now` with this change applied.
            #[must_use]
            pub fn of(&self, now: VolumeSettings) -> VolumeSettings {
                VolumeSettings {
                    $($kept: self.$field.map_or(now.$kept, Kept::kept),)*
                    $($more_field: self.$more_field.unwrap_or(now.$more_field),)*
                    ..now
                }
            }
        }

        impl From<VolumeSettings> for SettingsView {
            fn from(settings: VolumeSettings) -> Self {
                Self { $($field: settings.$kept.given()),* }
            }
        }

        impl fmt::Display for SettingsView {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(&[$(format!("{} {}", $flag, <$kind>::shown(self.$field))),*].join(", "))
            }
        }
    };
}

/// The group that only the cluster's state has. A row ends with its [`Keeping`]. A new volume has the default of the
/// row's type, and so has the status of a release that does not know the option.
macro_rules! options {
    ($({
        $(#[$help:meta])* $flag:literal, $level:expr,
        $(#[$json:meta])* $field:ident: $type:ty as $kind:ty, $keeping:expr
    })*) => {
        group! {
            /// The options of a [`VolumeSpec`](crate::VolumeSpec). The comment of a field is the help of its flag.
            struct OptionsChange {}
            /// Options of a volume.
            #[derive(Default)]
            #[serde(default)]
            struct OptionsView;
            $({ $(#[$help])* $flag, $level, $(#[$json])* $field: $type as $kind })*
        }

        struct Keepings {
            $($field: Keeping<$type>,)*
        }

        const KEEPINGS: Keepings = Keepings { $($field: $keeping),* };

        impl OptionsView {
            /// The options that a volume has in `state`.
            pub fn of(state: &ClusterState, volume: &VolumeRecord) -> Self {
                Self { $($field: (KEEPINGS.$field.read)(state, volume)),* }
            }

            /// The lines for `volume show`.
            pub fn lines(self) -> Vec<String> {
                [$((KEEPINGS.$field.line)(self.$field)),*].into_iter().flatten().collect()
            }
        }

        impl OptionsChange {
            /// The names of the fields in JSON.
            pub(crate) const FIELDS: &[&str] = &[$(stringify!($field)),*];

            /// The operations that make this change to a volume which `has` these options.
            pub fn operations(&self, volume: VolumeId, has: OptionsView) -> Vec<ClusterOp> {
                let all = [$(self.$field.and_then(|new| (KEEPINGS.$field.write)(volume, has.$field, new))),*];
                all.into_iter().flatten().collect()
            }

            /// A sentence for each value that is given, with the kind of its event if the volume `had` another value.
            pub fn told(&self, name: &str, had: OptionsView) -> Vec<(Option<EventKind>, String)> {
                let mut told = Vec::new();
                $(if let Some(new) = self.$field {
                    let keeping = KEEPINGS.$field;
                    told.push(((new != had.$field).then_some(keeping.event), (keeping.told)(name, new)));
                })*
                told
            }
        }
    };
}

pub(super) use {group, options, settings};
