//! What the simulators are run with.

mod kept;
mod seeds;
