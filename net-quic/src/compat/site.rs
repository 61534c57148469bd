//! The names that [`cluster_dir`] had in the first release.
#![allow(deprecated)]

use crate::cluster_dir;

/// The former name of [`ClusterDir`](cluster_dir::ClusterDir).
#[doc(hidden)]
#[deprecated(note = "renamed to ClusterDir")]
pub type Site = cluster_dir::ClusterDir;

// A type alias would warn, but `use net_quic::site::SiteError::Io` would no longer compile.
#[doc(no_inline)]
pub use crate::cluster_dir::ClusterDirError as SiteError;
