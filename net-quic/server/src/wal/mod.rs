//! `consensus-node wal`: shows and verifies a node's log without changing it.

mod entry;

use crate::{
    exit_status::{DONE, FAILED, one_line, refusal, refused},
    flags::WalFlags,
    node::filter_rejoin_advice,
    operate::supported::has_fixed_members,
};
use consensus_core::storage::{
    founding::Founding,
    wal::{Inspection, OpenError, RealFileSystem, SegmentReport, inspect},
};
use consensus_node_core::registry::Registry;
use std::fmt::Write as _;

/// Runs `wal`.
pub(crate) fn run<R: Registry>(flags: &WalFlags) -> anyhow::Result<u8> {
    if let Some(index) = flags.entry {
        return entry::run::<R>(&flags.directory, flags.group, index);
    }
    let inspection = inspect(&flags.directory).map_err(unreadable_log_error)?;
    crate::output::show!("{}", format_log(&inspection));
    Ok(match inspection.problem {
        None => DONE,
        Some(problem) => {
            // A log that is in use is not corrupt. Any other problem fails the verification, even a
            // segment that only a newer release can read.
            let exit_status = match problem {
                OpenError::Locked { .. } => DONE,
                _ => FAILED,
            };
            let bootstrap_record = Founding::read(&RealFileSystem, &flags.directory);
            let algorithm = bootstrap_record.ok().flatten().and_then(|record| record.protocol);
            let can_rejoin = !algorithm.is_some_and(|name| has_fixed_members::<R>(&name));
            let problem = filter_rejoin_advice(one_line(&problem.into()), can_rejoin);
            crate::output::eshowln!("problem: {problem}");
            exit_status
        }
    })
}

/// The error for a directory that an operator named and that holds no log. The log's own error
/// advises formatting it, which is wrong after a typo.
pub(crate) fn unreadable_log_error(error: OpenError) -> anyhow::Error {
    match error {
        OpenError::NotFormatted { dir } if !dir.exists() => {
            refusal(format!("there is no directory {}", dir.display()))
        }
        OpenError::NotFormatted { dir } => refusal(format!("{} holds no log", dir.display())),
        error => refused(error),
    }
}

/// Formats the contents of a log.
fn format_log(inspection: &Inspection) -> String {
    let mut text = format!(
        "{}\ncluster {}  node {}  disk {}  run {}\n",
        inspection.dir.display(),
        inspection.cluster,
        inspection.node,
        inspection.disk,
        inspection.boot
    );
    for segment in &inspection.segments {
        text.push_str(&format_segment(segment));
    }
    if let Some(torn_tail) = &inspection.torn {
        let _ = writeln!(
            text,
            "torn tail: {torn_tail:?}; nothing in it was acknowledged, opening the log cuts it"
        );
    }
    if inspection.problem.is_none() {
        text.push_str("whole: every segment and every record verifies\n");
    }
    text
}

fn format_segment(segment: &SegmentReport) -> String {
    let name = segment.file.file_name().unwrap_or_default();
    let mut text = format!(
        "{}  run {}  {} of {} bytes  {} groups, {} seals  {}\n",
        name.display(),
        segment.boot,
        segment.used,
        segment.bytes,
        segment.groups,
        segment.seals,
        if segment.sealed { "sealed" } else { "not sealed" }
    );
    for (group, range) in &segment.records {
        let _ = writeln!(
            text,
            "  group {group}: records {} to {}, {} bytes",
            range.first, range.last, range.bytes
        );
    }
    for (group, first_needed_record) in &segment.released {
        let _ =
            writeln!(text, "  group {group}: records before {first_needed_record} are not needed");
    }
    if let Some(defect) = &segment.flaw {
        let label = if defect.sealed { "DAMAGE" } else { "torn" };
        let _ = writeln!(text, "  {label} from byte {}: {}", defect.offset, defect.what);
    }
    text
}
