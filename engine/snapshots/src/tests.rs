//! Tests of the copier alone.
