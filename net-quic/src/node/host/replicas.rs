//! Starts the replicas of a host.

use super::{
    Host, Inner,
    disks::MemberDisks,
    groups::{Changing, Control, GroupState},
    identity::{AddressedArrivals, AddressedPeers, ReplicaIdentity, identity},
    settings::ReplicaSettings,
};
use crate::node::assembly::{MakeService, any_service, replica_service};
use crate::{
    Inbound,
    node::{
        GROUP, LogProtocol, ReplicaNode, RunningNode, StartError,
        assembly::{Assembly, Ended},
        cluster_settings, draw,
        durability::waiting,
        founding::{self, Found, Kept, Said},
        pulses::RESERVED,
        replica, session_limit,
    },
    transport::{
        host_peers::HostPeers,
        snapshots::{Asks, SessionLimit},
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

/// A start that has begun.
struct Begun {
    changing: Changing,
    /// Those that were found when the log was opened. None when they have to be read.
    records: Option<Vec<Recovered>>,
    last: Lsn,
}

/// What a replica finds on its disk.
struct Claimed {
    records: GroupRecords,
    removed: Lsn,
    /// None where nothing is kept.
    kept: Option<(Kept, SnapshotStore)>,
}

/// Keeps what is known of a replica that has ended. Until then the host goes on, even if its handle has been dropped.
async fn follow(ended: Ended, inner: Arc<Inner>, group: GroupId) {
    let ended = ended.await;
    if let Err(why) = &ended {
        tracing::error!(group = group.0, "a replica has stopped: {why}");
    }
    inner.place.endpoint.forget(group);
    inner.pulses.interrupted(group);
    let last = inner.disk.with(|disk| disk.last(group)).flatten();
    let last = last.unwrap_or_default();
    let groups = Arc::clone(&inner.groups);
    // Before the change: a host that shuts down waits for that, and then closes the disk.
    if let Some(host) = Arc::into_inner(inner) {
        // This was the last replica, and the handle has been dropped. To close the disk takes a while.
        close_aside(host).await;
    }
    groups.change(group, |entry| {
        entry.last = last.max(entry.last);
        entry.state = ended.map_or_else(GroupState::Failed, |()| GroupState::Stopped);
        entry.control = None;
    });
}

impl Host {
    /// Starts a replica of a replicated state machine around `machine`, while others run. Keep what is returned: the
    /// replica stops when it is dropped.
    ///
    /// Take `limits` from [`ClusterDir::log_limits`](crate::ClusterDir::log_limits). For a node with
    /// one group, use [`ClusterDir::start`](crate::ClusterDir::start).
    ///
    /// A command has to fit into a message between nodes: longer ones than
    /// [`frame_bytes_max`](crate::Limits::frame_bytes_max) allows are refused, whatever `limits` says.
    ///
    /// # Errors
    /// [`StartError`]. Other replicas are not concerned.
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
        let limits = replica::fitting(limits, inner.frame_bytes_max, &inner.durability);
        let folder = inner.folder.as_ref();
        let folder = folder.map(|root| root.group(settings.group));
        // Founders do not ask: a host may found thousands of groups at once, and each would lose its first messages meanwhile.
        let asks = settings.joins.then_some(Asks::Everyone);
        let begun = session_limit::begin(folder.clone(), asks, inner.place.node, machine, limits);
        let (service, watch, begun) = begun.await?;
        let (announcer, group) = (begun.announcer(), settings.group);
        let node = self.start_limited(settings, begun.limit(), replica_service(service, folder));
        let node = node.await?;
        begun.settle(node.transfers.as_ref(), &watch);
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

    /// The same for a service with a limit of sessions.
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
        let begun = self.begin(group).await?;
        let (changing, running) = self.assemble(settings, begun, limit, service).await?;
        let control = Control {
            stop: Arc::new(running.running.stopper()),
            handle: running.handle().clone(),
            watch: running.running.watch(),
            #[cfg(feature = "monitor")]
            inspected: Arc::clone(&running.inspected),
        };
        let groups = &self.inner.groups;
        let is_late = changing.change(|entry| {
            entry.control = Some(control);
            entry.transfers.clone_from(&running.transfers);
            (entry.protocol, entry.founders) = (Some(protocol.into()), Some(founders));
            groups.is_closing()
        });
        changing.runs();
        // Its group may rest without it. A learner finds no leader by itself, and a voter would begin an election.
        self.inner.pulses.interrupted(group);
        self.follow(Box::pin(running.running.ended()), group);
        match is_late {
            // The host waits for its end, which begins when it is dropped here.
            true => Err(StartError::ShuttingDown { group }),
            false => Ok(running),
        }
    }

    fn follow(&self, ended: Ended, group: GroupId) {
        // Not a task of the endpoint: the end has to be seen when that closes too.
        tokio::spawn(follow(ended, Arc::clone(&self.inner), group));
    }

    /// Takes a group for a start. A replica that has just ended is no obstacle, even if its entry does not say so yet.
    async fn begin(&self, group: GroupId) -> Result<Begun, StartError> {
        let groups = &self.inner.groups;
        loop {
            let begun = groups.change(group, |entry| {
                if groups.is_closing() {
                    return Err(StartError::ShuttingDown { group });
                }
                if entry.is_renewed {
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
            if let Some((records, last)) = begun {
                let changing = Changing::new(groups, group);
                return Ok(Begun {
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
        begun: Begun,
        limit: Arc<SessionLimit>,
        service: impl MakeService<A>,
    ) -> Result<(Changing, RunningNode<A>), StartError> {
        let Begun {
            mut changing,
            records,
            last,
        } = begun;
        let inner = &self.inner;
        let (node, group, joins) = (inner.place.node, settings.group, settings.joins);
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
        options.seed = draw()?;
        let said = Said {
            protocol: A::NAME,
            founders: members.clone(),
        };
        let (task, claims) = (Arc::clone(inner), said.clone());
        let claiming = waiting(move || {
            let claimed = task.claim((group, joins), &claims, records, last);
            // Before the group is free: a host that shuts down waits for that, and then closes the disk.
            drop(task);
            Ok((changing, claimed?))
        });
        let claimed;
        (changing, claimed) = claiming.await?;
        let Claimed {
            records,
            removed,
            kept,
        } = claimed;
        let endpoint = &inner.place.endpoint;
        let founders = said.founders.others(node);
        let mut founding_disks = inner
            .disks_met
            .founding(founders, endpoint.connected_later());
        let mut snapshots = None;
        if let Some((mut founding, store)) = kept {
            let durable = if last > removed { last } else { Lsn::ZERO };
            limit.has_begun(durable);
            let found = Found {
                node,
                disk: inner.disk_id,
                boot: inner.place.boot,
                durable,
                records: &records,
                joined: joins,
                others: founding_disks,
            };
            let judged = founding.judge(
                &said,
                &|said, found| founding::founders::<A>(said, &settings.protocol, found),
                &found,
            )?;
            let named = judged.as_ref().map(|judged| &judged.disks);
            founding_disks = named.unwrap_or(founding.disks()).clone();
            if let Some(judged) = judged {
                let written = waiting(move || founding.write(judged).map(|()| changing));
                changing = written.await?;
            }
            snapshots = Some(store);
        }
        let met = &inner.disks_met;
        if met.follow(group, founding_disks, endpoint.connected_later()) {
            let met = Arc::clone(met);
            let kept = waiting(move || {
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
            // Only the first group may add a new node without a disk ID, as a node without a host
            // can be added to it. The messages of other groups name the replica that they are for.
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
        let place = inner.place.clone();
        let disks = MemberDisks {
            group,
            connected: endpoint.disks_later(),
            met: Arc::clone(&inner.disks_met),
        };
        let replica_identity = Arc::new(ReplicaIdentity::new(node, own_disk, removed, disks));
        let transport: Box<dyn runtime::Transport<A::Message>> = if group == GROUP {
            let arrivals = FirstGroupArrivals {
                inbox: inbox.clone(),
                identity: Arc::clone(&replica_identity),
                claims: endpoint.claims_later().into(),
            };
            let transport = endpoint.peers::<A::Message>(group, limit.admit(arrivals));
            Box::new(transport)
        } else {
            let arrivals = AddressedArrivals {
                inbox: inbox.clone(),
                identity: Arc::clone(&replica_identity),
            };
            let transport = AddressedPeers {
                peers: HostPeers::new(endpoint.peers(group, limit.admit(arrivals))),
                identity: Arc::clone(&replica_identity),
            };
            Box::new(transport)
        };
        let started = replica.run(settings.protocol, place, inbox, transport, service);
        if let Ok((running, _)) = &started {
            replica_identity.follow(running.running.rosters(), running.running.group());
        }
        let (running, calls) = started.inspect_err(|_| endpoint.forget(group))?;
        if group == GROUP {
            endpoint.follow(running.running.group());
            endpoint.follow_leader(running.running.watch().led());
        } else {
            let met = Arc::clone(&inner.disks_met);
            let founder = Box::new(move |node| met.founder(group, node));
            endpoint.follow_other(group, running.running.group(), founder);
        }
        calls.serve_group(endpoint, &running.inspected);
        Ok((changing, running))
    }
}

impl Inner {
    /// Reads what a replica needs from its disk, and checks whether it may start with that. Waits for the disk.
    fn claim(
        &self,
        (group, joins): (GroupId, bool),
        said: &Said,
        records: Option<Vec<Recovered>>,
        last: Lsn,
    ) -> Result<Claimed, StartError> {
        let forgets = |removed| match removed > Lsn::ZERO && !joins {
            true => Err(StartError::Removed { group }),
            false => Ok(removed),
        };
        let Some(root) = &self.folder else {
            return Ok(Claimed {
                records: GroupRecords::default(),
                // Whatever a replica had promised is gone with it.
                removed: forgets(last)?,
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
        let folder = root.group(group);
        let founding = Kept::check(&folder, (group, last > Lsn::ZERO), said)?;
        folder.make()?;
        let removed = forgets(founding.removed())?;
        if founding.is_given_up() {
            // A removal that failed has left them.
            folder.remove_snapshots()?;
        }
        records.skip_through(removed);
        Ok(Claimed {
            records,
            removed,
            kept: Some((founding, folder.snapshots(self.cluster)?)),
        })
    }
}

/// Receives the messages of the first group on a host. Never waits: all groups share the streams.
///
/// Nodes without a host take part in this group too, so its messages name no replica. The sender's
/// claim is that of its connection.
struct FirstGroupArrivals<M> {
    inbox: Inbox<M>,
    identity: Arc<ReplicaIdentity>,
    claims: Arc<dyn Fn(NodeId) -> Option<Claim> + Send + Sync>,
}

impl<M> Clone for FirstGroupArrivals<M> {
    fn clone(&self) -> Self {
        Self {
            inbox: self.inbox.clone(),
            identity: Arc::clone(&self.identity),
            claims: Arc::clone(&self.claims),
        }
    }
}

impl<M: Wire + Send + 'static> Inbound<M> for FirstGroupArrivals<M> {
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
