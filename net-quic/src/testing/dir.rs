//! The temporary directory of a test's cluster.

use crate::{
    ClusterCa, ClusterDir, Role,
    node::{self, Durability, Settings},
    processes::free_addresses,
};
use consensus_core::{ClusterId, DiskId, NodeId, runtime::Runnable, storage::wal};
use std::{
    fmt, fs,
    net::SocketAddr,
    ops::Deref,
    path::{Path, PathBuf},
};
use tempfile::TempDir;

/// Each node preallocates two segments. At the default size, many concurrent tests would fill the
/// disk.
const SEGMENT_BYTES: u64 = 1 << 20;

/// Attempts to remove the directory. Each data directory can make one fail.
const REMOVAL_ATTEMPTS: usize = 32;

const EXPECT_WRITABLE: &str = "the temporary directory is writable";

/// A temporary [`ClusterDir`] with free loopback addresses, for a test that starts its nodes
/// itself. [`TestCluster`](super::TestCluster) also runs the nodes.
///
/// The directory is removed on drop, so it must outlive the nodes.
pub struct TestDir {
    cluster: ClusterDir,
    id: ClusterId,
    authority: ClusterCa,
    addresses: Vec<SocketAddr>,
    path: PathBuf,
    temp_dir: TempDir,
}

impl fmt::Debug for TestDir {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("TestDir").field(&self.cluster).finish()
    }
}

impl Drop for TestDir {
    fn drop(&mut self) {
        // A dropped node stops in the background. Its last files can interrupt the removal, which
        // would leave hundreds of megabytes behind.
        let _ = (0..REMOVAL_ATTEMPTS).find(|_| fs::remove_dir_all(self.temp_dir.path()).is_ok());
    }
}

impl Deref for TestDir {
    type Target = ClusterDir;

    fn deref(&self) -> &ClusterDir {
        &self.cluster
    }
}

impl TestDir {
    /// Creates a cluster whose initial members are nodes 1 to `node_count`.
    ///
    /// # Panics
    /// If the temporary directory cannot be written.
    #[must_use]
    pub fn new(node_count: u16) -> Self {
        let temp_dir = TempDir::with_prefix("test-cluster-").expect(EXPECT_WRITABLE);
        let (path, addresses) =
            (temp_dir.path().join("cluster"), free_addresses(node_count.into()));
        let cluster = ClusterDir::open_or_create(&path, &addresses).expect(EXPECT_WRITABLE);
        let client_identity = cluster.identity(Role::Client).expect("it was just issued");
        Self {
            id: client_identity.name().cluster,
            authority: ClusterCa::load(&path).expect("it was just saved"),
            cluster,
            addresses,
            path,
            temp_dir,
        }
    }

    /// Like [`new`](Self::new), but each disk is [formatted](Self::format) on its own, so the
    /// nodes learn each other's disk IDs only when they meet.
    #[must_use]
    pub fn formatted_separately(node_count: u16) -> Self {
        let dir = Self::new(node_count);
        for node in 1..=node_count {
            dir.format(NodeId(node));
        }
        dir
    }

    /// Gives `node` a blank disk, in place of any that it has.
    ///
    /// # Panics
    /// If the directory cannot be written.
    pub fn format(&self, node: NodeId) -> DiskId {
        let data_dir = self.data(node);
        if data_dir.exists() {
            fs::remove_dir_all(&data_dir).expect(EXPECT_WRITABLE);
        }
        node::init(&data_dir, self.id, node).expect(EXPECT_WRITABLE)
    }

    /// The cluster's ID.
    #[must_use]
    pub const fn id(&self) -> ClusterId {
        self.id
    }

    /// The CA with which the cluster was created.
    #[must_use]
    pub const fn authority(&self) -> &ClusterCa {
        &self.authority
    }

    /// The address of an initial member.
    ///
    /// # Panics
    /// For any other node.
    #[must_use]
    pub fn address(&self, node: NodeId) -> SocketAddr {
        self.addresses[usize::from(node.0) - 1]
    }

    /// The directory with the certificates and the nodes' data directories.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// A path beside the cluster's directory, for example for a backup. It is removed with it.
    #[must_use]
    pub fn scratch(&self, name: &str) -> PathBuf {
        self.temp_dir.path().join(name)
    }

    /// A node's [settings](ClusterDir::settings) with small log segments.
    ///
    /// # Panics
    /// If its certificate cannot be read.
    #[must_use]
    pub fn small_settings<A: Runnable>(&self, node: NodeId) -> Settings<A> {
        let settings = self.settings(node);
        let mut settings =
            settings.unwrap_or_else(|error| panic!("node {node}: {}", crate::explain(&error)));
        settings.durability = Durability::Fsync {
            dir: self.data(node),
            options: wal::Options { segment_bytes: SEGMENT_BYTES, ..wal::Options::default() },
        };
        settings
    }
}
