//! Edits a node's configuration file, and preserves its comments and layout.

use super::{Peer, file::sentence};
use anyhow::{anyhow, bail};
use consensus_core::text;
use consensus_node_core::files::replace;
use std::{fs, path::Path};
use toml_edit::{ArrayOfTables, DocumentMut, Item, Key, Table, TomlError, Value, value};

/// Rewrites a file unchanged, to learn whether [`set_and_list`] will work before anything depends
/// on it.
///
/// # Errors
/// As [`set`].
pub(crate) fn rewrite(file: &Path, keys: &[&str], peers: &[Peer]) -> anyhow::Result<()> {
    let bytes = fs::read(file)?;
    let values: Vec<_> = keys.iter().map(|key| (*key, "0".to_owned())).collect();
    edited(&bytes, &values, peers)?;
    Ok(replace(file, &bytes)?)
}

/// Sets top-level keys to values in TOML syntax. The change is durable when this returns. A
/// concurrent reader sees either the old file or the new one, unless the file can only be written
/// in place.
///
/// # Errors
/// If the file is not TOML, or cannot be read or written.
pub(crate) fn set(file: &Path, values: &[(&str, String)]) -> anyhow::Result<()> {
    set_and_list(file, values, &[])
}

/// Like [`set`], and appends `peers` to the list of nodes.
///
/// # Errors
/// As [`set`].
pub(crate) fn set_and_list(
    file: &Path,
    values: &[(&str, String)],
    peers: &[Peer],
) -> anyhow::Result<()> {
    let document = edited(&fs::read(file)?, values, peers)?;
    Ok(replace(file, document.to_string().as_bytes())?)
}

/// Removes the disk IDs of the node and of every `[[peer]]`.
///
/// # Errors
/// As [`set`].
pub(crate) fn remove_disks(file: &Path) -> anyhow::Result<()> {
    let mut document = parse(&fs::read(file)?)?;
    document.remove("disk");
    if let Some(Item::ArrayOfTables(peers)) = document.get_mut("peer") {
        for peer in peers.iter_mut() {
            peer.remove("disk");
        }
    }
    Ok(replace(file, document.to_string().as_bytes())?)
}

fn parse(bytes: &[u8]) -> anyhow::Result<DocumentMut> {
    let text = text::decode(bytes)?;
    // Typographic quotes in comments stay as they are, unless the syntax has some too.
    text.parse().or_else(|_| {
        let typed = text::typed(&text);
        let invalid = |error: TomlError| anyhow!(sentence(error.message(), error.span(), &typed));
        typed.parse().map_err(invalid)
    })
}

fn edited(bytes: &[u8], values: &[(&str, String)], peers: &[Peer]) -> anyhow::Result<DocumentMut> {
    let mut document = parse(bytes)?;
    let mut added = Vec::new();
    for (key, new) in values {
        let mut new: Value = new.parse()?;
        if let Some(Item::Value(old)) = document.get_mut(key) {
            // The decor holds a comment at the end of the line.
            *new.decor_mut() = old.decor().clone();
            *old = new;
        } else {
            // The key may exist as a table: `[joins]` or `joins.again = 7`.
            document.remove(key);
            document.insert(key, value(new));
            added.push(*key);
        }
    }
    // New keys go to the top, where earlier releases wrote them. The sort is stable.
    let is_old = |key: &Key| !added.contains(&key.get());
    document.sort_values_by(|a, _, b, _| is_old(a).cmp(&is_old(b)));
    for Peer { node, address, .. } in peers {
        let mut peer = Table::new();
        peer.insert("node", value(i64::from(*node)));
        peer.insert("address", value(address));
        match document
            .entry("peer")
            .or_insert(ArrayOfTables::new().into())
        {
            Item::ArrayOfTables(list) => list.push(peer),
            Item::Value(Value::Array(list)) => list.push(peer.into_inline_table()),
            _ => bail!("`peer` is not a list: write each node as a [[peer]]"),
        }
    }
    Ok(document)
}

#[cfg(test)]
mod tests {
    use super::*;
    use consensus_node_core::files::write_in_place;

    /// For example, a single file that is mounted into a container.
    #[test]
    fn a_file_that_cannot_be_replaced_is_written_in_place() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let file = dir.path().join("node.toml");
        for text in ["node = 1\njoins = \"new\"\n", "node = 1\n"] {
            fs::write(&file, "joins = \"founds\"\n").expect("the test directory is writable");
            write_in_place(&file, text.as_bytes()).expect("it is there");
            assert_eq!(fs::read_to_string(&file).expect("it is there"), text);
        }
    }

    /// A file that is sealed against growth behaves like one on a full disk.
    #[cfg(target_os = "linux")]
    #[test]
    fn a_file_that_is_written_in_place_stays_whole_when_its_disk_is_full() {
        use rustix::fs::{MemfdFlags, SealFlags, fcntl_add_seals, memfd_create};
        use std::{io::Write as _, os::fd::AsRawFd as _, path::PathBuf};
        let full = memfd_create("full", MemfdFlags::ALLOW_SEALING).expect("a file in memory");
        let mut full = fs::File::from(full);
        // The kernel splits a large write into several parts.
        let old = vec![b'a'; 8 << 20];
        full.write_all(&old).expect("there is room");
        fcntl_add_seals(&full, SealFlags::GROW).expect("it can be sealed");
        let file = PathBuf::from(format!("/proc/self/fd/{}", full.as_raw_fd()));
        let longer = vec![b'b'; old.len() + 1];
        write_in_place(&file, &longer).expect_err("there is no room");
        assert!(fs::read(&file).expect("it is there") == old);
        write_in_place(&file, &longer[..7]).expect("there is room");
        assert_eq!(fs::read(&file).expect("it is there"), longer[..7]);
    }
}
