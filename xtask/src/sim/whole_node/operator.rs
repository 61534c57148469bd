//! The operator of a run: changes members, addresses and certificates, replaces disks and takes
//! backups while the faults last.
//!
//! Any command may be interrupted. The operator then repeats it, and every procedure must complete
//! once the faults have ended.

use super::{
    LIVENESS_TIMEOUT,
    backups::{BackupCommand, TakenBackup},
    clients::History,
    cluster::{Cluster, MEMBERS_MAX, NodeConfig, Signal, setup_failed},
    config_file::ConfigEdit,
    damage, embedded, violation,
};
use consensus_core::{
    Algorithm as _, Contract, GroupId, NodeId, Violation,
    fault::{BadCertificate, Fault, FaultKind, Part, Target},
    platform,
    runtime::Management,
};
use consensus_node::node::{Rejoin, config::Config};
use consensus_node::operate::add_member;
use multipaxos::MultiPaxos;
use net_quic::{
    Client, ClusterCa, HostAddress, Role, member,
    membership::{Change, ChangeOptions},
    node::Joins,
};
use std::{fmt::Display, fs, rc::Rc, time::Duration};
use tokio::time::{sleep, timeout};

/// The timeout of one command.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) struct Operator<'a> {
    cluster: &'a Rc<Cluster>,
    history: &'a History,
    newest_node: NodeId,
    backup: Option<TakenBackup>,
}

impl<'a> Operator<'a> {
    pub(super) fn new(cluster: &'a Rc<Cluster>, history: &'a History) -> Self {
        Self { cluster, history, newest_node: NodeId(cluster.members().len() as u16), backup: None }
    }

    /// Until the faults end, runs random procedures that cause faults of `operator_kinds`, and imitates some
    /// of the `injected_kinds` on emulated links. Returns the last backup.
    pub(super) async fn run(
        &mut self,
        operator_kinds: &[FaultKind],
        injected_kinds: &[FaultKind],
    ) -> Result<Option<TakenBackup>, Violation> {
        let cluster = self.cluster;
        loop {
            sleep(Duration::from_millis(cluster.random(0..=2000))).await;
            if cluster.world.elapsed() >= cluster.faults_end_at.get() {
                return Ok(self.backup.take());
            }
            if cluster.has_emulated_links && cluster.one_in(3) {
                self.impair_links(injected_kinds).await?;
            }
            match operator_kinds.is_empty() || cluster.one_in(5) {
                true => self.back_up().await?,
                false => self.run_procedure(cluster.pick(operator_kinds)).await?,
            }
        }
    }

    /// Impairs a node's emulated links for a while, as `cluster --fault` does. The node clears them
    /// itself when the faults end. Delays are left out, because they need a thread.
    async fn impair_links(&self, kinds: &[FaultKind]) -> Result<(), Violation> {
        let (cluster, members) = (self.cluster, self.cluster.members());
        let (node, peer) = (cluster.pick(&members), cluster.pick(&members));
        let command_for = |kind: &FaultKind| match kind {
            FaultKind::Cut => Some(format!("cut {peer} {}", cluster.pick(&["", "in", "out"]))),
            FaultKind::Isolate | FaultKind::Deaf | FaultKind::Mute => Some(kind.to_string()),
            FaultKind::Drop => Some(format!("loss {} 20%", cluster.pick(&["", "clients"]))),
            FaultKind::Dup => Some(format!("dup {peer} 0.5")),
            _ => None,
        };
        let commands: Vec<_> = kinds.iter().filter_map(command_for).collect();
        if commands.is_empty() {
            return Ok(());
        }
        let (operator, command) = (cluster.operator()?, cluster.pick(&Vec::from_iter(&commands)));
        if operator.link(node, command, COMMAND_TIMEOUT).await.is_ok() {
            cluster.count_procedure("impair links");
        }
        sleep(Duration::from_millis(cluster.random(0..=1000))).await;
        let heal_commands = ["clear".to_owned(), "heal".to_owned(), format!("heal {peer}")];
        let _ = operator
            .link(
                node,
                cluster.pick(&heal_commands.each_ref().map(String::as_str)),
                COMMAND_TIMEOUT,
            )
            .await;
        Ok(())
    }

    async fn run_procedure(&mut self, kind: FaultKind) -> Result<(), Violation> {
        let cluster = self.cluster;
        let (members, node) = (cluster.members(), cluster.pick(&cluster.members()));
        let is_log = cluster.launcher.contract() == Contract::ReplicatedLog;
        let (can_change_membership, can_lose_one_node) =
            (cluster.can_change_membership(), cluster.can_lose_one_node());
        let target = Target::Node(node);
        let record_fault = |fault| cluster.world.record_fault(&fault);
        match kind {
            FaultKind::Wipe if can_lose_one_node => {
                record_fault(Fault::Wipe(target));
                self.lose_disk(node).await
            }
            FaultKind::Rot if can_lose_one_node => {
                record_fault(Fault::Rot(target, Part::Middle));
                self.damage_disk(node).await
            }
            FaultKind::Readmit if is_log => {
                record_fault(Fault::Readmit(target));
                self.change_address(node).await
            }
            FaultKind::Add
                if is_log && can_change_membership && members.len() < MEMBERS_MAX.into() =>
            {
                self.newest_node.0 += 1;
                record_fault(Fault::Add(Target::Node(self.newest_node)));
                self.add(self.newest_node).await
            }
            FaultKind::Remove if is_log && can_lose_one_node => {
                record_fault(Fault::Remove(target));
                self.remove(node).await
            }
            FaultKind::Transfer if cluster.has_logs() => {
                record_fault(Fault::Transfer(target));
                self.move_leadership(node).await
            }
            FaultKind::Badcert => {
                record_fault(Fault::Badcert(target, BadCertificate::Expired));
                self.install_short_lived_certificate(node)
            }
            _ => Ok(()),
        }
    }

    /// Repeats `command`, with a new client each time, until it succeeds.
    async fn retry_until_success<T, E: Display>(
        &self,
        command_name: &str,
        command: impl AsyncFn(Client) -> Result<T, E>,
    ) -> Result<T, Violation> {
        let (cluster, world) = (self.cluster, &self.cluster.world);
        let deadline = cluster.faults_end_at.get().max(world.elapsed()) + LIVENESS_TIMEOUT;
        loop {
            let is_interrupted = world.elapsed() < cluster.faults_end_at.get() && cluster.one_in(4);
            let time_limit = match is_interrupted {
                true => Duration::from_millis(cluster.random(1..=100)),
                false => deadline.saturating_sub(world.elapsed()),
            };
            let error = match timeout(time_limit, command(cluster.operator()?)).await {
                Ok(Ok(value)) => return Ok(value),
                Ok(Err(error)) => format!("{error:#}"),
                Err(_) => "interrupted".to_owned(),
            };
            world.note(format_args!("operator: {command_name}: {error}"));
            if world.elapsed() >= deadline {
                let detail = format!(
                    "{command_name} still fails {LIVENESS_TIMEOUT:?} after the faults: {error}"
                );
                return Err(violation("operator_completes", detail));
            }
            sleep(Duration::from_millis(cluster.random(20..=500))).await;
        }
    }

    /// Makes a membership change in every group, as `consensus-node members` does.
    async fn change_membership(&self, command_name: &str, change: Change) -> Result<(), Violation> {
        self.change_membership_in(&self.cluster.groups(), command_name, change).await
    }

    pub(super) async fn change_membership_in(
        &self,
        groups: &[GroupId],
        command_name: &str,
        change: Change,
    ) -> Result<(), Violation> {
        let options = ChangeOptions::default()
            .with_groups(groups.iter().copied())
            .with_timeout(COMMAND_TIMEOUT);
        let command = async |client: Client| client.ensure(&change, &options).await.map(drop);
        self.retry_until_success(command_name, command).await
    }

    /// Takes a backup, whose snapshot lists only the initial members, and grows to three members.
    pub(super) async fn grow_to_three_members(&mut self) -> Result<(), Violation> {
        self.back_up().await?;
        while self.cluster.members().len() < 3 {
            self.run_procedure(FaultKind::Add).await?;
        }
        Ok(())
    }

    /// Tries a few procedures in a row.
    pub(super) async fn run_maintenance(&mut self, kinds: &[FaultKind]) -> Result<(), Violation> {
        for _ in 0..kinds.len().min(3) {
            self.run_procedure(self.cluster.pick(kinds)).await?;
        }
        Ok(())
    }

    /// Replaces every initial member by a new node. Random procedures almost never get this far.
    pub(super) async fn replace_initial_members(&mut self) -> Result<(), Violation> {
        let cluster = self.cluster;
        for &node in &cluster.initial_members {
            if !cluster.members().contains(&node) {
                continue;
            }
            while cluster.members().len() <= 3 {
                self.run_procedure(FaultKind::Add).await?;
            }
            let fault = Fault::Remove(Target::Node(node));
            cluster.world.record_fault(&fault);
            self.remove(node).await?;
        }
        Ok(())
    }

    pub(super) async fn wipe(&self, node: NodeId) -> Result<(), Violation> {
        let cluster = self.cluster;
        cluster.world.crash(cluster.config(node).machine).await;
        fs::remove_dir_all(cluster.dir.data(node)).map_err(setup_failed)
    }

    async fn lose_disk(&self, node: NodeId) -> Result<(), Violation> {
        let (cluster, world) = (self.cluster, &self.cluster.world);
        self.wipe(node).await?;
        let second_node = cluster.pick(&cluster.members());
        if second_node != node && cluster.members().len() >= 5 && cluster.one_in(2) {
            self.wipe(second_node).await?;
            // As the runbook says: a Multi-Paxos leader may wait for a report from every member.
            if cluster.launcher.name() == MultiPaxos::NAME {
                self.change_membership("remove", Change::Remove(node)).await?;
            }
            self.repair(second_node).await?;
            cluster.record_situation("two lost disks");
        }
        // While it is cut off, the only initial member cannot tell this from a first start.
        if cluster.initial_members != [node] && cluster.one_in(3) {
            cluster.record_situation("blank disk started");
            world.note("operator: starts the blank disk without a readmission, by mistake");
            cluster.format_disk(node)?;
            cluster.blank_disk_node.set(Some(node));
            self.run_with_bad_disk(node).await;
            cluster.blank_disk_node.set(None);
        }
        self.repair(node).await
    }

    /// Brings a stopped node back with the command or with the library. Both keep its disk if that
    /// is intact and admitted.
    pub(super) async fn repair(&self, node: NodeId) -> Result<(), Violation> {
        let cluster = self.cluster;
        if cluster.one_in(2)
            && self
                .retry_until_success("rejoin", async |_| embedded::rejoin(cluster, node).await)
                .await?
        {
            cluster.count_procedure("rejoin");
            return Ok(());
        }
        self.rejoin(node).await
    }

    /// Replaces the disk of a stopped node, as `consensus-node node --rejoin` does.
    async fn rejoin(&self, node: NodeId) -> Result<(), Violation> {
        let (cluster, config_file) = (self.cluster, self.cluster.config_file(node));
        cluster.members().into_iter().for_each(|member| cluster.write_config(member));
        let new_rejoin = || {
            let mut rejoin = Rejoin::new(&config_file, Config::read(&config_file)?, &cluster.path);
            // A simulated host numbers its groups from 0, to cover that special group too.
            rejoin.groups = cluster.groups();
            anyhow::Ok(rejoin)
        };
        let readmit = async |_| {
            let mut rejoin = new_rejoin()?;
            cluster.launcher.verify(cluster, &mut rejoin);
            rejoin.readmit(&|_| {}).await
        };
        let joins = self.retry_until_success("readmit", readmit).await?.joins.into();
        cluster.install(node, NodeConfig { joins, ..cluster.config(node) });
        self.retry_until_success("promote", async |_| new_rejoin()?.promote().await).await?;
        cluster.count_procedure("rejoin");
        Ok(())
    }

    /// Damages a file of a node, lets the node run or fail for a while, and then
    /// replaces its disk.
    async fn damage_disk(&self, node: NodeId) -> Result<(), Violation> {
        let (cluster, world) = (self.cluster, &self.cluster.world);
        let machine = cluster.config(node).machine;
        let data_dir = cluster.dir.data(node);
        if cluster.one_in(3) {
            damage::corrupt_while_running(cluster, node).await.map_err(setup_failed)?;
        } else {
            world.stop(machine).await;
            damage::corrupt_file(cluster, &data_dir).map_err(setup_failed)?;
        }
        if cluster.launcher.contract() == Contract::ReplicatedLog {
            // `consensus-node recover` may reject a damaged disk, but must not panic on it.
            let salvage_result =
                cluster.launcher.salvage(&data_dir, cluster.hosted_groups.is_some());
            let salvage_result = salvage_result.map_err(|error| net_quic::explain(&error));
            world.note(format_args!("a recovery would take: {salvage_result:?}"));
            cluster.count_procedure("examine a damaged disk");
        }
        self.run_with_bad_disk(node).await;
        self.repair(node).await
    }

    async fn run_with_bad_disk(&self, node: NodeId) {
        let (cluster, machine) = (self.cluster, self.cluster.config(node).machine);
        cluster.bad_disk_node.set(Some(node));
        cluster.world.start(machine);
        sleep(Duration::from_millis(cluster.random(100..=3000))).await;
        cluster.world.crash(machine).await;
        cluster.bad_disk_node.set(None);
    }

    async fn add(&mut self, machine: NodeId) -> Result<(), Violation> {
        let cluster = self.cluster;
        let config =
            NodeConfig { machine, address: cluster.world.address(machine), joins: Joins::New };
        if embedded::may_join(cluster) {
            embedded::join(cluster, machine).await?;
            cluster.install(machine, config);
        } else if cluster.hosted_groups.is_none() && cluster.one_in(2) {
            self.add_with_command(config).await?;
        } else {
            self.start_then_add(machine, config).await?;
        }
        cluster.count_procedure("add");
        Ok(())
    }

    /// Runs `consensus-node members --add`, which chooses the node ID and creates the files.
    async fn add_with_command(&mut self, config: NodeConfig) -> Result<(), Violation> {
        let cluster = self.cluster;
        let config_file = cluster.config_file(cluster.pick(&cluster.members()));
        let host = HostAddress::try_from(config.address).map_err(setup_failed)?;
        let add = async |client| {
            add_member(&client, &[GroupId(0)], &config_file, &host, COMMAND_TIMEOUT).await
        };
        self.retry_until_success("add", add).await?;
        // An interrupted command may have used up an ID. It leaves a marker.
        let created_nodes = (config.machine.0..).map(NodeId);
        let created_nodes: Vec<_> =
            created_nodes.take_while(|node| cluster.config_file(*node).exists()).collect();
        let is_added =
            |node: &&NodeId| !cluster.config_file(**node).with_extension("toml.begun").exists();
        let Some((&node, &newest_created_node)) =
            created_nodes.iter().find(is_added).zip(created_nodes.last())
        else {
            return Err(violation("operator_completes", "`members --add` has created no node"));
        };
        self.newest_node = newest_created_node;
        cluster.install(node, config);
        cluster.record_situation("members --add");
        self.change_membership("promote", Change::Promote(node)).await
    }

    /// Starts a node first, and then adds it.
    async fn start_then_add(&self, node: NodeId, config: NodeConfig) -> Result<(), Violation> {
        let cluster = self.cluster;
        let authority = ClusterCa::load(&cluster.path).map_err(setup_failed)?;
        let path_with_extension = |extension| cluster.path.join(format!("node-{node}.{extension}"));
        let identity = authority.issue(Role::Node(node)).map_err(setup_failed)?;
        identity
            .save(&path_with_extension("pem"), &path_with_extension("key"))
            .map_err(setup_failed)?;
        let new_member = member(node, cluster.format_disk(node)?, config.address);
        cluster.install(node, config);
        self.change_membership("add", Change::AddVoter(new_member)).await
    }

    async fn remove(&self, node: NodeId) -> Result<(), Violation> {
        let cluster = self.cluster;
        self.change_membership("remove", Change::Remove(node)).await?;
        // A removed node that keeps running must not disturb the others.
        sleep(Duration::from_millis(cluster.random(0..=1000))).await;
        cluster.world.crash(cluster.config(node).machine).await;
        cluster.nodes.borrow_mut().remove(&node);
        fs::remove_file(cluster.config_file(node)).map_err(setup_failed)?;
        // Clients would keep contacting a node that `ClusterDir::join` has added.
        let _ = fs::remove_file(cluster.config_file(node).with_extension("joined"));
        if !cluster.members().iter().any(|member| cluster.initial_members.contains(member)) {
            cluster.record_situation("no initial member left");
        }
        cluster.count_procedure("remove");
        Ok(())
    }

    async fn change_address(&self, node: NodeId) -> Result<(), Violation> {
        let cluster = self.cluster;
        let mut config = cluster.config(node);
        cluster.world.stop(config.machine).await;
        config.address.set_port(config.address.port() + 1);
        cluster.install(node, config);
        for member in cluster.members() {
            cluster.reconfigure(member, ConfigEdit::default());
        }
        let address = HostAddress::try_from(config.address).map_err(setup_failed)?;
        self.change_membership("move", Change::Move(node, address)).await?;
        cluster.count_procedure("move");
        Ok(())
    }

    async fn move_leadership(&self, node: NodeId) -> Result<(), Violation> {
        let cluster = self.cluster;
        let group = cluster.pick(&cluster.groups());
        match cluster.random(0..=3) {
            0 => {
                let edit = ConfigEdit { preferred_leader: Some(node), ..ConfigEdit::default() };
                let set_preferred_leader = |member| cluster.reconfigure(member, edit);
                cluster.members().into_iter().for_each(set_preferred_leader);
            }
            1 if cluster.hosted_groups.is_some() => {
                let downtime = Duration::from_millis(50 << cluster.random(0..=7));
                cluster.signal(node, Signal::RestartGroup(group, downtime));
            }
            _ => {
                let group_client = cluster.operator()?.group(group);
                if group_client.transfer_leadership(Some(node), COMMAND_TIMEOUT).await.is_ok() {
                    cluster.count_procedure("transfer");
                }
            }
        }
        Ok(())
    }

    /// Gives `node` a certificate that expires within seconds. The node must return to the one in
    /// its directory by itself.
    fn install_short_lived_certificate(&self, node: NodeId) -> Result<(), Violation> {
        let cluster = self.cluster;
        let (now, validity) = (platform::wall_clock(), Duration::from_secs(cluster.random(1..=3)));
        let authority = ClusterCa::load(&cluster.path).map_err(setup_failed)?;
        let issued_identity = authority.issue_between(
            Role::Node(node),
            now - Duration::from_secs(3600),
            now + validity,
        );
        let file_stem = format!("short-lived-{}", cluster.world.elapsed().as_millis());
        let path_with_extension = |extension| cluster.path.join(format!("{file_stem}.{extension}"));
        let save_result = issued_identity.and_then(|issued_identity| {
            issued_identity.save(&path_with_extension("pem"), &path_with_extension("key"))
        });
        save_result.map_err(setup_failed)?;
        let edit = ConfigEdit { identity: Some(&file_stem), ..ConfigEdit::default() };
        cluster.reconfigure(node, edit);
        Ok(())
    }

    async fn back_up(&mut self) -> Result<(), Violation> {
        let cluster = self.cluster;
        if !cluster.has_logs() {
            return Ok(());
        }
        let command = BackupCommand::draw(cluster, cluster.pick(&[0, 1]));
        let started_at = self.history.now(cluster);
        let take_backup = async |client| command.run(&client, |_| {}).await;
        let file = self.retry_until_success("backup", take_backup).await?;
        let interval = (started_at, self.history.now(cluster));
        self.backup = Some(TakenBackup { file, interval });
        cluster.count_procedure("backup");
        Ok(())
    }
}
