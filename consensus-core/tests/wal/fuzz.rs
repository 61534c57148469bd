//! Fuzz tests of damaged logs and snapshots: nothing panics, no false length makes the reader
//! allocate memory, and a file that opens holds the data that was written.
//!
//! An input is a list of edits of a file that a node has written: `(where, how)`, three bytes each. A
//! generator of whole files would hardly ever get past the first checksum.

use crate::{
    damaged_files::{multi_segment_log, small_segment_options},
    faulty_disk::FaultyDisk,
    simulated::{crashed_log, dir, payload, segment_path, stopped_log, try_open},
    snapshots,
    support::{Reports, contents},
};
use consensus_core::storage::wal::{inspect_on, places_on};
use std::path::Path;

/// Applies the edits: each changes a byte, truncates the file, or copies a sector over another.
fn apply_edits(disk: &FaultyDisk, file: &Path, edits: &[u8]) {
    disk.damage(file, |bytes| {
        for edit in edits.chunks_exact(3) {
            let offset = usize::from(u16::from_le_bytes([edit[0], edit[1]])) % 4096;
            match edit[2] {
                0 => bytes.truncate(offset),
                1 => {
                    let (source_offset, target_offset) = (offset / 64 * 512, offset % 64 * 512);
                    if source_offset.max(target_offset) + 512 <= bytes.len() {
                        bytes.copy_within(source_offset..source_offset + 512, target_offset);
                    }
                }
                mask => {
                    if let Some(byte) = bytes.get_mut(offset) {
                        *byte ^= mask;
                    }
                }
            }
        }
    });
}

/// Checks the inputs that are kept under `__fuzz__`.
fn replay(name: &str, check_input: &dyn Fn(&[u8])) {
    let directory = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/wal/__fuzz__");
    consensus_core::fuzz::replay(&format!("{directory}/{name}"), check_input);
}

#[test]
fn any_edits_of_a_log_are_detected_or_harmless() {
    let images = [crashed_log(), stopped_log(), multi_segment_log(small_segment_options(), 6)];
    let check_input = |input: &[u8]| {
        let Some((selector, edits)) = input.split_first() else {
            return;
        };
        let disk = images[usize::from(*selector) % 3].copy();
        let file = match selector % 5 {
            0 => dir().join("identity"),
            segment_number => segment_path(u64::from(segment_number)),
        };
        if disk.paths().contains(&file) {
            apply_edits(&disk, &file, edits);
        }
        let inspect_result = inspect_on(&disk, dir());
        let locations_result = places_on(&disk, dir());
        let is_intact = inspect_result.is_ok_and(|inspection| inspection.problem.is_none());
        assert_eq!(locations_result.is_ok(), is_intact);
        let Ok(opened) = try_open(&disk, &Reports::default()) else {
            assert!(!is_intact, "an inspection says sound, and the log does not open");
            return;
        };
        assert!(is_intact, "an inspection finds damage, and the log opens");
        for (lsn, bytes) in contents(&opened.records) {
            assert!(bytes == payload(lsn), "record {lsn} was made up");
        }
    };
    replay("log_edits", &check_input);
    bolero::check!(name = "log_edits").for_each(check_input);
}

#[test]
fn any_edits_of_a_snapshot_are_detected_or_harmless() {
    let image = FaultyDisk::default();
    snapshots::store_snapshot(&image, 5);
    let file = snapshots::first_file(&image);
    let check_input = |edits: &[u8]| {
        let disk = image.copy();
        apply_edits(&disk, &file, edits);
        let store = snapshots::open_store(&disk);
        if !store.manifests().is_empty() {
            // Damage after the header may only be detected when the bytes are read.
            if let Ok(chunks) = snapshots::read(&store, 5) {
                assert_eq!(chunks, snapshots::chunks(5), "bytes were made up");
            }
        }
    };
    replay("snapshot_edits", &check_input);
    bolero::check!(name = "snapshot_edits").for_each(check_input);
}
