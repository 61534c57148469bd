//! Edits a node's configuration file, and preserves its comments and layout.

use super::{Peer, file::describe_toml_error};
use anyhow::{anyhow, bail};
use consensus_core::text;
use consensus_node_core::files::replace;
use std::{fs, path::Path};
use toml_edit::{ArrayOfTables, DocumentMut, Item, Key, Table, TomlError, Value, value};

/// Rewrites a file unchanged, to learn whether [`set_values_and_add_peers`] will work before anything depends
/// on it.
///
/// # Errors
/// As [`set_values`].
pub(crate) fn check_editable(file: &Path, keys: &[&str], peers: &[Peer]) -> anyhow::Result<()> {
    let bytes = fs::read(file)?;
    let values: Vec<_> = keys.iter().map(|key| (*key, "0".to_owned())).collect();
    apply_edits(&bytes, &values, peers)?;
    Ok(replace(file, &bytes)?)
}

/// Sets top-level keys to values in TOML syntax. The change is durable when this returns. A
/// concurrent reader sees either the old file or the new one, unless the file can only be written
/// in place.
///
/// # Errors
/// If the file is not TOML, or cannot be read or written.
pub(crate) fn set_values(file: &Path, values: &[(&str, String)]) -> anyhow::Result<()> {
    set_values_and_add_peers(file, values, &[])
}

/// Like [`set_values`], and appends `peers` to the list of nodes.
///
/// # Errors
/// As [`set_values`].
pub(crate) fn set_values_and_add_peers(
    file: &Path,
    values: &[(&str, String)],
    peers: &[Peer],
) -> anyhow::Result<()> {
    let document = apply_edits(&fs::read(file)?, values, peers)?;
    Ok(replace(file, document.to_string().as_bytes())?)
}

/// Removes the disk IDs of the node and of every `[[peer]]`.
///
/// # Errors
/// As [`set_values`].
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
        let normalized_text = text::typed(&text);
        let syntax_error = |error: TomlError| {
            anyhow!(describe_toml_error(error.message(), error.span(), &normalized_text))
        };
        normalized_text.parse().map_err(syntax_error)
    })
}

fn apply_edits(
    bytes: &[u8],
    values: &[(&str, String)],
    peers: &[Peer],
) -> anyhow::Result<DocumentMut> {
    let mut document = parse(bytes)?;
    let mut added_keys = Vec::new();
    for (key, new_value) in values {
        let mut new_value: Value = new_value.parse()?;
        if let Some(Item::Value(old_value)) = document.get_mut(key) {
            // The decor holds a comment at the end of the line.
            *new_value.decor_mut() = old_value.decor().clone();
            *old_value = new_value;
        } else {
            // The key may exist as a table: `[joins]` or `joins.again = 7`.
            document.remove(key);
            document.insert(key, value(new_value));
            added_keys.push(*key);
        }
    }
    // New keys go to the top, where earlier releases wrote them. The sort is stable.
    let is_old = |key: &Key| !added_keys.contains(&key.get());
    document.sort_values_by(|a, _, b, _| is_old(a).cmp(&is_old(b)));
    for Peer { node, address, .. } in peers {
        let mut peer = Table::new();
        peer.insert("node", value(i64::from(*node)));
        peer.insert("address", value(address));
        match document.entry("peer").or_insert(ArrayOfTables::new().into()) {
            Item::ArrayOfTables(peer_list) => peer_list.push(peer),
            Item::Value(Value::Array(peer_list)) => peer_list.push(peer.into_inline_table()),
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
        let sealed_file =
            memfd_create("full", MemfdFlags::ALLOW_SEALING).expect("a file in memory");
        let mut sealed_file = fs::File::from(sealed_file);
        // The kernel splits a large write into several parts.
        let old_contents = vec![b'a'; 8 << 20];
        sealed_file.write_all(&old_contents).expect("there is room");
        fcntl_add_seals(&sealed_file, SealFlags::GROW).expect("it can be sealed");
        let file = PathBuf::from(format!("/proc/self/fd/{}", sealed_file.as_raw_fd()));
        let longer_contents = vec![b'b'; old_contents.len() + 1];
        write_in_place(&file, &longer_contents).expect_err("there is no room");
        assert!(fs::read(&file).expect("it is there") == old_contents);
        write_in_place(&file, &longer_contents[..7]).expect("there is room");
        assert_eq!(fs::read(&file).expect("it is there"), longer_contents[..7]);
    }
}
