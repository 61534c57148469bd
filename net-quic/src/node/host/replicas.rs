//! Starts the replicas of a host.

use super::{
    Host, Inner,
    disks::MemberDisks,
    groups::{Changing, Control, GroupState},
    identity::{AddressedInbox, AddressedPeers, ReplicaIdentity, identity},
    settings::ReplicaSettings,
};
use crate::node::assembly::{MakeService, any_service, replica_service};
use crate::{
    Inbound,
    node::{
        GROUP, LogProtocol, ReplicaNode, RunningNode, StartError,
        assembly::{Assembly, Ended},
        cluster_settings,
        durability::run_blocking,
        founding::{self, BootstrapFile, DiskState, ExpectedBootstrap},
        liveness::RESERVED,
        random_u64, replica, session_limit,
    },
    transport::{
        host_peers::HostPeers,
        snapshots::{LimitQuery, SessionLimit},
    },
};
use consensus_core::{
    Boot, Contract, GroupId, Index, Lsn, Members, NodeId, StateMachine, Wire,
    admission::{Claim, OwnDisk},
    runtime::{self, Inbox, Runnable, close_aside},
    service::{Service, replicated_log::Limits},
    storage::{GroupRecords, Recovered, snapshots::SnapshotStore, wal},
};
use std::sync::Arc;

/// A group that has been reserved for starting a replica.
struct PendingStart {
    changing: Changing,
    /// Records recovered when the log was opened. `None` if they have to be read from disk.
    records: Option<Vec<Recovered>>,
    last: Lsn,
}

/// The stored state from which a replica starts.
struct ReplicaStorage {
    records: GroupRecords,
    removed: Lsn,
    /// `None` on an in-memory host.
    kept: Option<(BootstrapFile, SnapshotStore)>,
}

/// Waits for a replica to stop, and updates its entry. Keeps the host alive until then, even if the
/// host's handle has been dropped.
async fn follow(ended: Ended, inner: Arc<Inner>, group: GroupId) {
    let ended = ended.await;
    if let Err(why) = &ended {
        tracing::error!(group = group.0, "a replica has stopped: {why}");
    }
    inner.node_context.endpoint.forget(group);
    inner.liveness.interrupted(group);
    let last = inner.disk.with(|disk| disk.last(group)).flatten();
    let last = last.unwrap_or_default();
    let groups = Arc::clone(&inner.groups);
    // Release the host before updating the entry: shutdown waits for that update and then closes
    // the disk.
    if let Some(host) = Arc::into_inner(inner) {
        // This was the last replica, and the host's handle is gone. Closing the disk blocks.
        close_aside(host).await;
    }
    groups.change(group, |entry| {
        entry.last = last.max(entry.last);
        entry.state = ended.map_or_else(GroupState::Failed, |()| GroupState::Stopped);
        entry.control = None;
    });
}

impl Host {
    /// Starts a replica of the state machine `machine`. The replica stops when the returned node is
    /// dropped.
    ///
    /// Take `limits` from [`ClusterDir::log_limits`](crate::ClusterDir::log_limits). For a node with
    /// one group, use [`ClusterDir::start`](crate::ClusterDir::start).
    ///
    /// A command has to fit into one message between nodes. Commands that exceed
    /// [`frame_bytes_max`](crate::Limits::frame_bytes_max) are rejected regardless of `limits`.
    ///
    /// # Errors
    /// [`StartError`]. Other replicas are not affected.
    ///
    /// # Panics
    /// Outside a tokio runtime.
    pub async fn start_replica<A: LogProtocol, S: StateMachine + Send + 'static>(
        &self,
        settings: ReplicaSettings<A>,
        limits: Limits,
        machine: S,
    ) -> Result<ReplicaNode<A>, StartError> {
        let inner = &self.inner;
        let limits = replica::fitted_limits(limits, inner.frame_bytes_max, &inner.durability);
        let directory = inner.directory.as_ref();
        let directory = directory.map(|root| root.group(settings.group));
        // Initial members do not ask their peers for the session limit. A host may bootstrap
        // thousands of groups at a time, and each would drop its first messages while waiting.
        let asks = settings.joins.then_some(LimitQuery::Everyone);
        let pending = session_limit::begin(
            directory.clone(),
            asks,
            inner.node_context.node,
            machine,
            limits,
        );
        let (service, watch, pending) = pending.await?;
        let (announcer, group) = (pending.announcer(), settings.group);
        let node = self.start_limited(
            settings,
            pending.limit(),
            replica_service(service, directory),
        );
        let node = node.await?;
        pending.settle(node.transfers.as_ref(), &watch);
        announcer.start(&node.endpoint, group, &watch);
        Ok(ReplicaNode { node, watch })
    }

    /// As [`start_replica`](Self::start_replica), of any protocol and with any service: `service` makes it from the
    /// protocol's options, the founders, the node and its incarnation. For a state machine in a
    /// single group, use [`ClusterDir::start`](crate::ClusterDir::start).
    ///
    /// # Errors
    /// [`StartError`].
    ///
    /// # Panics
    /// Outside a tokio runtime.
    pub async fn start_service<A: Runnable>(
        &self,
        settings: ReplicaSettings<A>,
        service: impl FnOnce(&A::Options, &Members, NodeId, Boot) -> Box<dyn Service<A> + Send>,
    ) -> Result<RunningNode<A>, StartError> {
        self.start_limited(settings, Arc::default(), any_service(service))
            .await
    }

    /// Starts a replica whose service may have a session limit.
    async fn start_limited<A: Runnable>(
        &self,
        settings: ReplicaSettings<A>,
        limit: Arc<SessionLimit>,
        service: impl MakeService<A>,
    ) -> Result<RunningNode<A>, StartError> {
        let group = settings.group;
        if group == RESERVED {
            return Err(StartError::Permanent { group });
        }
        let protocol = A::NAME;
        let founders = settings.founders.iter().copied().collect();
        let pending = self.begin(group).await?;
        let (changing, running) = self.assemble(settings, pending, limit, service).await?;
        let control = Control {
            stop: Arc::new(running.running.stopper()),
            handle: running.handle().clone(),
            watch: running.running.watch(),
            #[cfg(feature = "monitor")]
            status_source: Arc::clone(&running.status_source),
        };
        let groups = &self.inner.groups;
        let is_late = changing.change(|entry| {
            entry.control = Some(control);
            entry.transfers.clone_from(&running.transfers);
            (entry.protocol, entry.founders) = (Some(protocol.into()), Some(founders));
            groups.is_closing()
        });
        changing.runs();
        // The group may have quiesced without this replica, so wake it. Otherwise a learner would
        // never find the leader, and a voter would start an election.
        self.inner.liveness.interrupted(group);
        self.follow(Box::pin(running.running.ended()), group);
        match is_late {
            // Dropping `running` stops the replica, which shutdown waits for.
            true => Err(StartError::ShuttingDown { group }),
            false => Ok(running),
        }
    }

    fn follow(&self, ended: Ended, group: GroupId) {
        // Not an endpoint task, because it must see the replica stop even after the endpoint has
        // closed.
        tokio::spawn(follow(ended, Arc::clone(&self.inner), group));
    }

    /// Reserves a group for a start. If the previous replica has stopped but its entry is not
    /// updated yet, or the records are being copied, waits instead of failing.
    async fn begin(&self, group: GroupId) -> Result<PendingStart, StartError> {
        let groups = &self.inner.groups;
        loop {
            let pending = groups.change(group, |entry| {
                if groups.is_closing() {
                    return Err(StartError::ShuttingDown { group });
                }
                if entry.is_being_copied {
                    return Ok(None);
                }
                match &entry.state {
                    GroupState::Running
                        if entry.control.as_ref().is_some_and(Control::has_ended) =>
                    {
                        return Ok(None);
                    }
                    GroupState::Running | GroupState::Changing => {
                        return Err(StartError::Running { group });
                    }
                    GroupState::Stopped | GroupState::Failed(_) => {}
                }
                entry.state = GroupState::Changing;
                (entry.bytes, entry.is_reported) = (Some(0), false);
                Ok(Some((entry.records.take(), entry.last)))
            })?;
            if let Some((records, last)) = pending {
                let changing = Changing::new(groups, group);
                return Ok(PendingStart {
                    changing,
                    records,
                    last,
                });
            }
            groups.wait_for_end(group).await;
        }
    }

    async fn assemble<A: Runnable>(
        &self,
        settings: ReplicaSettings<A>,
        pending: PendingStart,
        limit: Arc<SessionLimit>,
        service: impl MakeService<A>,
    ) -> Result<(Changing, RunningNode<A>), StartError> {
        let PendingStart {
            mut changing,
            records,
            last,
        } = pending;
        let inner = &self.inner;
        let (node, group, joins) = (inner.node_context.node, settings.group, settings.joins);
        let mut members = settings.founders;
        let was_founder = joins && members.remove(&node);
        let may_start = match joins {
            true => A::CONTRACT == Contract::ReplicatedLog,
            false => members.contains(&node),
        };
        let members = Members::new(members).map_err(|source| StartError::Members {
            node,
            source: Some(source),
        })?;
        if !may_start {
            return Err(StartError::Members { node, source: None });
        }
        let mut options = settings.runtime;
        options.seed = random_u64()?;
        let expected = ExpectedBootstrap {
            protocol: A::NAME,
            founders: members.clone(),
        };
        let (task, claims) = (Arc::clone(inner), expected.clone());
        let loading = run_blocking(move || {
            let loaded = task.load_storage((group, joins), &claims, records, last);
            // Drop the host before the guard: shutdown waits for the guard and then closes the
            // disk.
            drop(task);
            Ok((changing, loaded?))
        });
        let loaded;
        (changing, loaded) = loading.await?;
        let ReplicaStorage {
            records,
            removed,
            kept,
        } = loaded;
        let endpoint = &inner.node_context.endpoint;
        let founders = expected.founders.others(node);
        let mut founding_disks = inner
            .peer_disks
            .founding(founders, endpoint.weak_connected_disks());
        let mut snapshots = None;
        if let Some((mut founding, store)) = kept {
            let durable = if last > removed { last } else { Lsn::ZERO };
            limit.keep_if_used(durable);
            let found = DiskState {
                node,
                disk: inner.disk_id,
                boot: inner.node_context.boot,
                durable,
                records: &records,
                joined: joins,
                others: founding_disks,
            };
            let updated = founding.validate_start(
                &expected,
                &|expected, found| founding::founders::<A>(expected, &settings.protocol, found),
                &found,
            )?;
            let named = updated.as_ref().map(|updated| &updated.disks);
            founding_disks = named.unwrap_or(founding.disks()).clone();
            if let Some(updated) = updated {
                let written = run_blocking(move || founding.write(updated).map(|()| changing));
                changing = written.await?;
            }
            snapshots = Some(store);
        }
        let met = &inner.peer_disks;
        if met.follow(group, founding_disks, endpoint.weak_connected_disks()) {
            let met = Arc::clone(met);
            let kept = run_blocking(move || {
                met.keep(Some(group));
                Ok(changing)
            });
            changing = kept.await?;
        }
        let opened = inner.disk.with(|disk| disk.group(group));
        let (disk, reports) = opened.ok_or(StartError::ShuttingDown { group })?;
        if let Some(confirmations) = inner.confirmations.as_ref().filter(|_| !joins) {
            confirmations.await_for(endpoint, group, &members.others(node).collect());
        }
        let values = cluster_settings::<A>(&settings.protocol);
        endpoint.cluster_settings().declare(Some(group), values);
        let inbox = runtime::inbox::<A::Message>(&reports, &options);
        let id = identity(inner.disk_id, removed);
        let own_disk = match joins {
            false => OwnDisk::initial(id),
            // Only group 0 may add a new node without a disk ID, because single-group nodes can
            // join it. Messages of other groups name the replica that they are meant for.
            true if group == GROUP && !was_founder => {
                OwnDisk::replacement(id).or_unnamed_from(Index(1))
            }
            true => OwnDisk::replacement(id),
        };
        let replica = Assembly {
            group,
            own_disk,
            members,
            options,
            records,
            durable: last,
            disk,
            reports,
            snapshots,
        };
        let node_context = inner.node_context.clone();
        let disks = MemberDisks {
            group,
            connected: endpoint.weak_last_disks(),
            met: Arc::clone(&inner.peer_disks),
        };
        let replica_identity = Arc::new(ReplicaIdentity::new(node, own_disk, removed, disks));
        let transport: Box<dyn runtime::Transport<A::Message>> = if group == GROUP {
            let arrivals = GroupZeroInbox {
                inbox: inbox.clone(),
                identity: Arc::clone(&replica_identity),
                claims: endpoint.weak_claims().into(),
            };
            let transport = endpoint.peers::<A::Message>(group, limit.admit(arrivals));
            Box::new(transport)
        } else {
            let arrivals = AddressedInbox {
                inbox: inbox.clone(),
                identity: Arc::clone(&replica_identity),
            };
            let transport = AddressedPeers {
                peers: HostPeers::new(endpoint.peers(group, limit.admit(arrivals))),
                identity: Arc::clone(&replica_identity),
            };
            Box::new(transport)
        };
        let started = replica.run(settings.protocol, node_context, inbox, transport, service);
        if let Ok((running, _)) = &started {
            replica_identity.follow(running.running.rosters(), running.running.group());
        }
        let (running, calls) = started.inspect_err(|_| endpoint.forget(group))?;
        if group == GROUP {
            endpoint.follow(running.running.group());
            endpoint.follow_leader(running.running.watch().led());
        } else {
            let met = Arc::clone(&inner.peer_disks);
            let founder = Box::new(move |node| met.founder(group, node));
            endpoint.follow_other(group, running.running.group(), founder);
        }
        calls.serve_group(endpoint, &running.status_source);
        Ok((changing, running))
    }
}

impl Inner {
    /// Reads a replica's stored state and checks that it may start from it. Blocks on the disk.
    fn load_storage(
        &self,
        (group, joins): (GroupId, bool),
        expected: &ExpectedBootstrap,
        records: Option<Vec<Recovered>>,
        last: Lsn,
    ) -> Result<ReplicaStorage, StartError> {
        let check_not_removed = |removed| match removed > Lsn::ZERO && !joins {
            true => Err(StartError::Removed { group }),
            false => Ok(removed),
        };
        let Some(root) = &self.directory else {
            return Ok(ReplicaStorage {
                records: GroupRecords::default(),
                // An in-memory replica that has stopped has lost its promises, like a removed one.
                removed: check_not_removed(last)?,
                kept: None,
            });
        };
        let mut records = match records {
            Some(records) => records.into(),
            None if self.disk.with(|disk| disk.is_written(group)) == Some(false) => {
                wal::read_unwritten_group(&*root.files, &root.dir, group, last)?.into()
            }
            None => match self.disk.with(|disk| disk.reader()).flatten() {
                Some(reader) => GroupRecords::on_disk(reader, group, last),
                None => wal::read_group(&*root.files, &root.dir, group, last)?.into(),
            },
        };
        let directory = root.group(group);
        let founding = BootstrapFile::check(&directory, (group, last > Lsn::ZERO), expected)?;
        directory.make()?;
        let removed = check_not_removed(founding.removed())?;
        if founding.is_tombstone() {
            // An interrupted removal may have left snapshots behind.
            directory.remove_snapshots()?;
        }
        records.skip_through(removed);
        Ok(ReplicaStorage {
            records,
            removed,
            kept: Some((founding, directory.snapshots(self.cluster)?)),
        })
    }
}

/// Receives the messages of group 0 on a host. Never waits, because all groups share the streams.
///
/// Single-group nodes also take part in this group, so its messages name no replica. The sender's
/// claim comes from its connection's hello.
struct GroupZeroInbox<M> {
    inbox: Inbox<M>,
    identity: Arc<ReplicaIdentity>,
    claims: Arc<dyn Fn(NodeId) -> Option<Claim> + Send + Sync>,
}

impl<M> Clone for GroupZeroInbox<M> {
    fn clone(&self) -> Self {
        Self {
            inbox: self.inbox.clone(),
            identity: Arc::clone(&self.identity),
            claims: Arc::clone(&self.claims),
        }
    }
}

impl<M: Wire + Send + 'static> Inbound<M> for GroupZeroInbox<M> {
    async fn receive(&self, from: NodeId, message: M, bytes: usize) {
        let claim = (self.claims)(from).filter(|_| self.identity.is_announced());
        if claim.is_some_and(|claim| self.identity.admits(from, &claim)) {
            self.inbox.offer(from, message, bytes);
        }
    }

    fn unreachable(&self, node: NodeId) {
        self.inbox.unreachable(node);
    }
}
