//! Process tests that `cargo test` runs: they need no root and no package, and none is ever skipped. They belong to the
//! package `blkrepl`, so that cargo builds the program that they drive.

#![forbid(unsafe_code)]

mod activation;
mod bad_input;
mod by_id;
mod command_reference;
mod compatible;
mod config_reference;
mod example_config;
mod examples;
mod generated;
mod giving_up;
mod help;
mod joining;
mod kills;
mod labels;
mod links;
mod pause;
mod power;
mod rejoin;
mod replace;
mod resize;
mod roles;
mod schema_reference;
mod sentry;
mod spellings;
mod stale;
mod stored;
mod three_replicas;
mod tidy;
