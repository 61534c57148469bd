//! `consensus-node checksum`.

use super::reach;
use crate::{
    exit_status::{DONE, FAILED, refusal, refused},
    flags::ChecksumFlags,
    node::config::Config,
    progress::Activity,
};

/// Runs `checksum`.
///
/// # Errors
/// A refusal if no checksums were taken.
pub(crate) fn checksum(flags: &ChecksumFlags) -> anyhow::Result<u8> {
    reach::run(async {
        let client = reach::client_to(&flags.nodes)?;
        let config = flags.nodes.config.as_deref();
        let group = match config.map(Config::read).transpose()? {
            Some(config) => reach::select_group(&config, flags.group)?,
            None => reach::service_group(&client, flags.group).await?,
        };
        reach::ignore_removed(&client, &[group]).await;
        let client = client.group(group);
        let activity = Activity::begin("checksum", "the replicas are reading their states");
        let report = client.compare_checksums(flags.timeout).await;
        drop(activity);
        let report = report.map_err(refused)?;
        crate::output::showln!("{report}");
        match (report.all_agree(), report.diverged().is_empty()) {
            (true, _) => Ok(DONE),
            (false, false) => Ok(FAILED),
            (false, true) => Err(refusal(
                "not every replica has reported a checksum; fix the causes listed above and retry",
            )),
        }
    })
}
