//! Damages the files of a node, which must then reject its disk or be unaffected.

use super::cluster::Cluster;
use consensus_core::{NodeId, storage::wal};
use std::{
    fs, io,
    path::{Path, PathBuf},
    time::Duration,
};

const SECTOR_BYTES: usize = 512;

/// Damages one file of `node`, lets it run for a while, and kills it. It may fail meanwhile, but
/// must not apply or send anything damaged.
pub(super) async fn corrupt_while_running(cluster: &Cluster, node: NodeId) -> io::Result<()> {
    cluster.bad_disk_node.set(Some(node));
    corrupt_file(cluster, &cluster.dir.data(node))?;
    tokio::time::sleep(Duration::from_millis(cluster.random(100..=3000))).await;
    cluster.world.crash(cluster.config(node).machine).await;
    cluster.count_procedure("damage a running node");
    Ok(())
}

/// Damages one file in the data directory `data_dir`.
pub(super) fn corrupt_file(cluster: &Cluster, data_dir: &Path) -> io::Result<()> {
    // Damage to the last write before a crash looks like a torn write, so no log can detect it.
    // Only sealed records and older segments are safe targets.
    let mut sealed_records = wal::places(data_dir).unwrap_or_default();
    sealed_records.retain(|record| record.sealed && record.bytes > 0);
    if !sealed_records.is_empty() && cluster.one_in(2) {
        let record = cluster.pick(&Vec::from_iter(&sealed_records));
        let offset = record.offset + cluster.random(0..=record.bytes - 1);
        return flip_bit(cluster, &record.file, offset as usize);
    }
    let mut files = Vec::new();
    list_files(data_dir, &mut files)?;
    for _ in 0..2 {
        if let Some(newest_segment) = files.iter().rposition(|file| is_segment(file)) {
            files.remove(newest_segment);
        }
    }
    let file = cluster.pick(&Vec::from_iter(&files));
    let mut bytes = fs::read(file)?;
    let last_nonzero_offset = bytes.iter().rposition(|byte| *byte != 0).unwrap_or(0);
    let offset = cluster.random(0..=last_nonzero_offset as u64) as usize;
    let has_frames =
        is_segment(file) || file.extension().is_some_and(|extension| extension == "snapshot");
    let note_damage =
        |description| cluster.world.note(format_args!("{} is {description}", file.display()));
    match cluster.random(0..=4) {
        0 if has_frames => {
            note_damage("deleted");
            fs::remove_file(file)
        }
        1 if has_frames => {
            note_damage("truncated");
            fs::write(file, &bytes[..offset])
        }
        2 if has_frames => {
            note_damage("partly zeroed");
            let sector = bytes.chunks_mut(SECTOR_BYTES).nth(offset / SECTOR_BYTES);
            sector.unwrap_or_default().fill(0);
            fs::write(file, bytes)
        }
        _ => flip_bit(cluster, file, offset),
    }
}

fn is_segment(file: &Path) -> bool {
    file.extension().is_some_and(|extension| extension == "wal")
}

fn flip_bit(cluster: &Cluster, file: &Path, offset: usize) -> io::Result<()> {
    let mut bytes = fs::read(file)?;
    bytes[offset] ^= 1 << cluster.random(0..=7);
    cluster.world.note(format_args!("byte {offset} of {} is damaged", file.display()));
    fs::write(file, bytes)
}

/// Adds the files below `dir` that are not empty, in the order of their names.
fn list_files(dir: &Path, files: &mut Vec<PathBuf>) -> io::Result<()> {
    let paths = fs::read_dir(dir)?.map(|entry| Ok(entry?.path()));
    let mut paths = paths.collect::<io::Result<Vec<_>>>()?;
    paths.sort();
    for path in paths {
        match fs::metadata(&path)? {
            metadata if metadata.is_dir() => list_files(&path, files)?,
            metadata if metadata.len() > 0 => files.push(path),
            _ => {}
        }
    }
    Ok(())
}
