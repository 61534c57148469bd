//! Does what an operator does with a store that has outgrown its volumes.

use super::{
    super::{LIVENESS_TIMEOUT, POLL_INTERVAL, cluster::setup_failed, violation},
    SmallVolumeCluster, SmallVolumeNode, VALUE_BYTES, VOLUME_BYTES, machine_id,
};
use bytes::Bytes;
use consensus_core::{Contract, NodeId, Violation, Wire as _, bank, kv, sharded::store};
use net_quic::{
    Client, ClusterCa, Role,
    backup::BackupOptions,
    explain, member,
    membership::{Change, ChangeOptions},
    node,
};
use std::{error::Error, time::Duration};
use tokio::time::{sleep, timeout};

const WAYS_OUT: &str = "ways_out_of_a_full_disk";
const RESTS: &str = "rests_on_a_full_disk";

/// Longer than the longest pause between two attempts to make room.
const RETRY_PERIOD: Duration = Duration::from_secs(35);

fn failed(action: &str, error: &(dyn Error + 'static)) -> Violation {
    violation(WAYS_OUT, format!("a full store cannot {action}: {}", explain(error)))
}

impl SmallVolumeCluster<'_> {
    /// The store is full, and has at least `key_count` keys. The bank can only be given larger
    /// volumes, which the caller does.
    pub(super) async fn take_ways_out(&self, key_count: u64) -> Result<(), Violation> {
        let cluster = self.main_cluster;
        let operator = self.nodes[0].dir.operator().map_err(setup_failed)?;
        self.check_rest().await?;
        self.check_low_room_is_reported(&operator).await?;
        self.read(&operator).await?;
        if cluster.has_logs() {
            self.back_up(&operator).await?;
        }
        if cluster.launcher.contract() == Contract::ReplicatedLog {
            self.add_and_remove_voter(&operator).await?;
        }
        if !self.is_bank {
            for key in 0..key_count {
                self.put(key, 0, 2 * RETRY_PERIOD).await?;
            }
            for key in 0..key_count / 8 {
                self.put(key, VALUE_BYTES, 2 * RETRY_PERIOD).await?;
            }
        }
        cluster.count_check(WAYS_OUT, 1);
        Ok(())
    }

    /// Without clients, no node may write its state again. A leader still probes its disk.
    async fn check_rest(&self) -> Result<(), Violation> {
        let world = &self.main_cluster.world;
        let written_bytes = || -> Vec<u64> {
            self.nodes.iter().map(|node| world.written_bytes(machine_id(node.id))).collect()
        };
        sleep(RETRY_PERIOD).await;
        let bytes_before = written_bytes();
        sleep(RETRY_PERIOD).await;
        for ((node, before), after) in self.nodes.iter().zip(bytes_before).zip(written_bytes()) {
            if after - before > VOLUME_BYTES / 16 {
                let detail = format!("idle node {} has written {} bytes", node.id, after - before);
                return Err(violation(RESTS, detail));
            }
        }
        self.main_cluster.count_check(RESTS, 1);
        Ok(())
    }

    async fn check_low_room_is_reported(&self, operator: &Client) -> Result<(), Violation> {
        for node in &self.nodes {
            let status = operator.status(node.id, LIVENESS_TIMEOUT).await;
            let status = status.map_err(|error| failed("be inspected", &error))?;
            let room = status.disk_room;
            let is_full = status.disk_full == Some(true);
            self.main_cluster.world.note(format_args!("node {} has {room:?}", node.id));
            if room.is_none_or(|room| is_full && !room.is_low) {
                return Err(violation(WAYS_OUT, format!("node {} reports {room:?}", node.id)));
            }
        }
        Ok(())
    }

    /// Reads the first key in a new session, or audits the bank.
    async fn read(&self, client: &Client) -> Result<(), Violation> {
        let session = client.session(LIVENESS_TIMEOUT / 4).await;
        let mut session = session.map_err(|error| failed("open a session", &error))?;
        let mut call =
            async |body: Bytes| session.call(body).await.map_err(|error| failed("be read", &error));
        let key = Bytes::from_static(b"0");
        let expected = Bytes::from(vec![0; VALUE_BYTES as usize]);
        let is_correct = if self.is_bank {
            let response = call(kv::encode(&bank::Operation::Audit {})).await?;
            matches!(bank::Outcome::decode(response), Ok(bank::Outcome::Holdings { .. }))
        } else if self.main_cluster.shards.is_some() {
            let response = call(kv::encode(&store::Operation::Read { keys: vec![key] })).await?;
            matches!(store::Outcome::decode(response),
                Ok(store::Outcome::Values { items }) if items[0].value == Some(expected))
        } else {
            let response = call(kv::encode(&kv::Operation::Get { key })).await?;
            matches!(kv::Outcome::decode(response),
                Ok(kv::Outcome::Value { value, .. }) if value == expected)
        };
        if is_correct { Ok(()) } else { Err(violation(WAYS_OUT, "a read has a wrong result")) }
    }

    async fn back_up(&self, operator: &Client) -> Result<(), Violation> {
        let file = self.main_cluster.world.root().join("full.backup");
        let options = BackupOptions::default();
        let result = match (self.main_cluster.shards, self.main_cluster.hosted_groups) {
            (Some(_), _) => operator.backup_shards(&file, &options).await.map(drop),
            (None, Some(_)) => operator.backup_groups(&file, &options).await.map(drop),
            (None, None) => operator.backup(&file, &options).await.map(drop),
        };
        result.map_err(|error| failed("be backed up", &error))
    }

    /// Takes the steps that move a cluster to larger disks. Removing the new voter instead of an
    /// old one leaves the store full for the next way out.
    async fn add_and_remove_voter(&self, operator: &Client) -> Result<(), Violation> {
        let world = &self.main_cluster.world;
        let id = NodeId(self.nodes.len() as u16 + 1);
        self.provision(id).map_err(|error| failed("provision a node", &*error))?;
        let newcomer = SmallVolumeNode::install(self.main_cluster, &self.nodes[0].dir, id);
        let start = timeout(LIVENESS_TIMEOUT, async {
            while newcomer.successful_starts.get() == 0 {
                sleep(POLL_INTERVAL).await;
            }
        });
        start.await.map_err(|error| failed("start a new node", &error))?;
        for (group, disk) in self.main_cluster.groups().into_iter().zip(newcomer.disks.take()) {
            let options = ChangeOptions::default().with_groups([group]);
            let voter = member(id, disk, world.address(machine_id(id)));
            for change in [Change::AddVoter(voter), Change::Remove(id)] {
                let result = operator.ensure(&change, &options).await;
                result.map_err(|error| failed(&format!("apply {change:?}"), &error))?;
            }
        }
        world.crash(machine_id(id)).await;
        Ok(())
    }

    /// Issues the certificate of a new node, and formats its disk.
    fn provision(&self, id: NodeId) -> Result<(), Box<dyn Error>> {
        let data_dir = self.nodes[0].dir.data(id);
        let dir = data_dir.parent().ok_or("the data directory has no parent")?;
        let identity = ClusterCa::load(dir)?.issue(Role::Node(id))?;
        identity.save(&dir.join(format!("node-{id}.pem")), &dir.join(format!("node-{id}.key")))?;
        node::init(&data_dir, identity.name().cluster, id)?;
        Ok(())
    }
}
