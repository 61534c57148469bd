//! Membership changes that outlast an election. The tests of `consensus-node-core` share this file.

use consensus_core::{
    Index,
    runtime::{ManageError, until_known},
};
use std::time::Duration;

/// Makes a membership change, retrying if a busy machine causes an election. Returns its index,
/// unless an attempt whose response was lost made the change.
pub(crate) async fn retry_change<F: Future<Output = Result<Index, ManageError>>>(
    mut change: impl FnMut(Duration) -> F,
) -> Option<Index> {
    let mut attempt_count = 0;
    let attempt = |time_left| {
        attempt_count += 1;
        change(time_left)
    };
    match until_known(Duration::from_secs(60), attempt).await {
        Err(ManageError::Impossible) if attempt_count > 1 => None,
        result => Some(result.expect("the change is made")),
    }
}
