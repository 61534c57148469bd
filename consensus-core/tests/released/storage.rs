//! Logs, records and messages.

mod log {
    use consensus_core::log::*;
    fn entry_kind(it: EntryKind) {
        match it {
            EntryKind::Command => {}
            EntryKind::Noop => {}
            EntryKind::Membership => {}
        }
    }
    fn place(it: Place) {
        let Place { first, epoch, previous, kind } = it;
    }
}

mod storage {
    use consensus_core::storage::*;
    fn append(it: Append) {
        let Append { group, first, bytes, ends, forced } = it;
    }
    fn recovered(it: Recovered) {
        let Recovered { group, lsn, bytes } = it;
    }
}

#[cfg(feature = "wal")]
mod storage_wal {
    use consensus_core::storage::wal::*;
    fn damage(it: Damage) {
        let Damage { file, offset, what, lost } = it;
    }
    fn inspection(it: Inspection) {
        let Inspection { dir, cluster, node, disk, boot, segments, torn, problem } = it;
    }
    fn segment_report(it: SegmentReport) {
        let SegmentReport {
            file,
            boot,
            bytes,
            used,
            groups,
            seals,
            sealed,
            records,
            released,
            flaw,
        } = it;
    }
    fn range(it: Range) {
        let Range { first, last, bytes } = it;
    }
    fn flaw_report(it: FlawReport) {
        let FlawReport { offset, what, sealed } = it;
    }
    fn identity(it: Identity) {
        let Identity { cluster, node } = it;
    }
    fn options(it: Options) {
        let Options { segment_bytes, seal_after, lazy_within, reclaim_segments, zero_ahead } = it;
    }
    fn report(it: Report) {
        let Report { segments, torn, leftovers } = it;
    }
    fn record_place(it: RecordPlace) {
        let RecordPlace { group, lsn, file, offset, bytes, sealed } = it;
    }
    fn torn_tail(it: TornTail) {
        let TornTail { file, offset, bytes } = it;
    }
}

mod wire {
    use consensus_core::wire::*;
    fn class(it: Class) {
        match it {
            Class::Control => {}
            Class::Log => {}
            Class::Bulk => {}
        }
    }
}
