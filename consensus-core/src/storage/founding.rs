//! The bootstrap ("founding") file: a text file beside the log that records the protocol and the
//! initial members of a data directory. Feature `wal`.
//!
//! The log identifies its cluster, node and disk, but not its protocol, the group's initial members
//! or their disk IDs. Without these, a node started with fewer initial members would form a
//! separate group on its old promises, and a blank disk under an old node ID would vote as if that
//! node had promised nothing.
//!
//! ```text
//! format 1
//! protocol raft
//! founders 1 2 3
//! disk 1 0e5fa9a4c1f2c8b1f9f0d0b3a1c2d3e4
//! disk 3 77d3f0a2b1c2d3e4f5a6b7c8d9e0f1a2
//! checksum 5c1d09e2
//! ```
//!
//! A directory of the first release has no such file. The node writes one at its next start.
//!
//! A node that hosts several groups keeps one such file per group, each in its own directory.
//! There, `removed 812` means that the records up to LSN 812 belong to a replica that was removed
//! from this node, and a later replica must not inherit its promises. The file is written before
//! the group's first record and never deleted, because nothing else shows whether the records are
//! valid.

use super::{
    files::Files,
    wal::{Damage, FileSystem, OpenError},
};
use crate::{DiskId, Lsn, NodeId};
use std::{
    borrow::ToOwned,
    collections::{BTreeMap, BTreeSet},
    fmt::Write as _,
    io::{self, ErrorKind},
    path::{Path, PathBuf},
    string::{String, ToString},
};

const FILE_NAME: &str = "founding";
const TEMP_FILE_NAME: &str = "founding.new";
const FORMAT_VERSION: u16 = 1;
/// Enough to list all 65,535 possible nodes as initial members with disk IDs. A host keeps the disk
/// ID of every node that it has ever met.
const FILE_BYTES_MAX: u64 = 4 << 20;

/// The contents of the bootstrap file.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct Founding {
    /// The protocol that uses this directory; `None` before the first start.
    pub protocol: Option<String>,
    /// The initial members of the group.
    pub founders: Founders,
    /// The known disk IDs of the initial members at bootstrap.
    pub disks: BTreeMap<NodeId, DiskId>,
    /// Records up to this LSN belong to replicas that were removed from this node. Zero if there
    /// were none.
    pub removed: Lsn,
}

/// The initial members of a group.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub enum Founders {
    /// Not recorded yet: the next start records them.
    #[default]
    Unknown,
    /// The recorded members. A start with different ones is rejected.
    Nodes(BTreeSet<NodeId>),
    /// Unknown but not needed: the directory is from the first release, and its log contains the
    /// membership.
    InLog,
}

impl Founding {
    /// The file's path in the data directory `dir`.
    #[must_use]
    pub fn file(dir: &Path) -> PathBuf {
        dir.join(FILE_NAME)
    }

    /// Reads the file from a data directory. Returns `None` if the file or the directory does not
    /// exist.
    ///
    /// # Errors
    /// [`OpenError::Damaged`], [`OpenError::Version`] or [`OpenError::Io`].
    pub fn read(file_system: &dyn FileSystem, dir: &Path) -> Result<Option<Self>, OpenError> {
        let file = Self::file(dir);
        let bytes = match Files(file_system).read(&file, FILE_BYTES_MAX) {
            Ok(bytes) => bytes,
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            Err(source) => {
                let operation = "read";
                return Err(OpenError::Io { operation, file, source });
            }
        };
        let text = str::from_utf8(&bytes).unwrap_or_default();
        let damage_error = |problem: &str| {
            let remedy = match is_same_on_all_members(file_system, dir) {
                // A node that was readmitted with a new disk is not an initial member in its own
                // file.
                true => {
                    ", and the other founders have the same file, which can be copied unless one of \
                     the two has replaced its disk"
                }
                false => "",
            };
            let (file, problem) = (file.clone(), [problem, remedy].concat());
            let (offset, lost) = (0, None);
            Damage { file, offset, what: problem, lost }
        };
        let (body, checksum) = text
            .trim_end()
            .rsplit_once("checksum ")
            .ok_or_else(|| damage_error("it has no checksum"))?;
        if u32::from_str_radix(checksum, 16) != Ok(crc32c::crc32c(body.as_bytes())) {
            return Err(damage_error("its checksum is wrong").into());
        }
        match Self::parse(body) {
            Ok(bootstrap) => Ok(Some(bootstrap)),
            Err(Some(version)) => {
                Err(OpenError::Version { file, found: version, known: FORMAT_VERSION })
            }
            Err(None) => Err(damage_error("it cannot be parsed").into()),
        }
    }

    /// Fails with `Some(version)` for an unknown format version, and with `None` for malformed
    /// text.
    fn parse(text: &str) -> Result<Self, Option<u16>> {
        let mut bootstrap = Self::default();
        let parse_node = |word: &str| word.parse().map(NodeId).map_err(|_| None);
        for (line_index, line) in text.lines().enumerate() {
            // Take the rest of the line, because a protocol name may contain spaces.
            if let Some(name) = line.strip_prefix("protocol ").filter(|_| line_index > 0) {
                bootstrap.protocol = Some(name.to_owned());
                continue;
            }
            let words: std::vec::Vec<_> = line.split(' ').collect();
            match words[..] {
                ["format", version] if line_index == 0 => match version.parse() {
                    Ok(FORMAT_VERSION) => {}
                    version => return Err(version.ok()),
                },
                ["founders", "log"] => bootstrap.founders = Founders::InLog,
                ["founders", ref nodes @ ..] => {
                    let nodes = nodes.iter().map(|word| parse_node(word));
                    bootstrap.founders = Founders::Nodes(nodes.collect::<Result<_, _>>()?);
                }
                ["removed", last_lsn] => {
                    bootstrap.removed = last_lsn.parse().map(Lsn).map_err(|_| None)?
                }
                ["disk", owner, disk] => {
                    let disk = u128::from_str_radix(disk, 16).map_err(|_| None)?;
                    bootstrap.disks.insert(parse_node(owner)?, DiskId(disk));
                }
                _ => return Err(None),
            }
        }
        Ok(bootstrap)
    }

    /// Serializes the file.
    fn serialize(&self) -> String {
        let mut text = String::new();
        let mut write_line = |line: core::fmt::Arguments<'_>| {
            let _ = writeln!(text, "{line}");
        };
        write_line(format_args!("format {FORMAT_VERSION}"));
        if let Some(protocol) = &self.protocol {
            write_line(format_args!("protocol {protocol}"));
        }
        match &self.founders {
            Founders::Unknown => {}
            Founders::InLog => write_line(format_args!("founders log")),
            Founders::Nodes(nodes) => {
                let nodes: std::vec::Vec<_> = nodes.iter().map(NodeId::to_string).collect();
                write_line(format_args!("founders {}", nodes.join(" ")));
            }
        }
        for (node, disk) in &self.disks {
            write_line(format_args!("disk {node} {disk}"));
        }
        if self.removed > Lsn::ZERO {
            write_line(format_args!("removed {}", self.removed.0));
        }
        let checksum = crc32c::crc32c(text.as_bytes());
        let _ = writeln!(text, "checksum {checksum:08x}");
        text
    }

    /// Atomically replaces the file in a data directory. It is durable when this returns.
    ///
    /// # Errors
    /// Any I/O error.
    pub fn write(&self, file_system: &dyn FileSystem, dir: &Path) -> io::Result<()> {
        let temp_path = dir.join(TEMP_FILE_NAME);
        super::replace_file(file_system, &temp_path, &Self::file(dir), self.serialize().as_bytes())
    }
}

/// Whether the file in `dir` is the same on every initial member. On a node with several groups it
/// is not, because it may record a removed replica, which must not vote again.
fn is_same_on_all_members(file_system: &dyn FileSystem, dir: &Path) -> bool {
    let file_names = Files(file_system).list(dir).unwrap_or_default();
    let has_file = |file_name: &str| file_names.iter().any(|name| name == file_name);
    has_file("identity") && !has_file("groups")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample_bootstrap() -> Founding {
        Founding {
            protocol: Some("raft".to_owned()),
            founders: Founders::Nodes((1..=3).map(NodeId).collect()),
            disks: [(NodeId(1), DiskId(7)), (NodeId(3), DiskId(u128::MAX))].into(),
            removed: Lsn(812),
        }
    }

    #[test]
    fn file_round_trips() {
        for initial_members in [sample_bootstrap().founders, Founders::Unknown, Founders::InLog] {
            for protocol in [Some("paxos".to_owned()), Some("My Log".to_owned()), None] {
                let bootstrap =
                    Founding { protocol, founders: initial_members.clone(), ..sample_bootstrap() };
                let text = bootstrap.serialize();
                let (body, _) = text.rsplit_once("checksum").expect("it has one");
                assert_eq!(Founding::parse(body), Ok(bootstrap));
            }
        }
    }

    #[test]
    fn newer_format_is_named_and_unknown_lines_are_rejected() {
        assert_eq!(Founding::parse("format 2\nsomething new\n"), Err(Some(2)));
        for text in ["raft", "format 1\nfounders 1 x\n", "format 1\ndisk 1\n"] {
            assert_eq!(Founding::parse(text), Err(None), "{text}");
        }
    }
}
