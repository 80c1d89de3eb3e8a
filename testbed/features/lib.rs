//! All libraries of the workspace, with the features that its tests and tools need.
//!
//! Cargo builds a library again for each set of features, and the selected packages determine the set.
//! Every crate's tests depend on this one, so the set is always the same. Releases do not depend on it.
