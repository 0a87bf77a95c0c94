//! The model of the control plane. It is a program of its own, so that the gate need not optimise the unit tests too.

#[cfg(test)]
mod model;
