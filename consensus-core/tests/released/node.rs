//! Nodes and replicated state machines.

mod replicated_command {
    use consensus_core::replicated::command::*;
    fn command(it: Command) {
        match it {
            Command::Begin { node, boot, attempt } => {}
            Command::Write { run, previous, lsn, record } => {}
            Command::Release { run, before } => {}
        }
    }
}

mod replicated {
    use consensus_core::replicated::*;
    fn options<H: Hosting>(it: Options<H>) {
        let Options {
            group,
            outer,
            replicas,
            reclaim_every,
            compact_every,
            snapshot_part,
            #[cfg(feature = "faults")]
            unproven,
        } = it;
    }
    fn message<G, O>(it: Message<G, O>) {
        match it {
            Message::Group(_) => {}
            Message::Own(_) => {}
            Message::ToHosted(_) => {}
            Message::FromHosted { run, message } => {}
            Message::Snapshot { manifest, at, part } => {}
            Message::SnapshotWanted { id, at } => {}
        }
    }
    fn record<G, O>(it: Record<G, O>) {
        match it {
            Record::Group(_) => {}
            Record::Own(_) => {}
            Record::Snapshot { manifest, state } => {}
        }
    }
    fn timer<G, O>(it: Timer<G, O>) {
        match it {
            Timer::Group(_) => {}
            Timer::Own(_) => {}
            Timer::Hosted(_, _) => {}
            Timer::Lazy(_) => {}
            Timer::Again => {}
            Timer::Snapshot(_) => {}
        }
    }
    fn status<G, O>(it: Status<G, O>) {
        let Status { group, own, run, hosted, records, compacted, restored } = it;
    }
}

#[cfg(feature = "runtime")]
mod runtime {
    use consensus_core::Algorithm;
    use consensus_core::runtime::*;

    /// One of several kinds of transport, chosen at run time: an implementation for all boxes would contradict this.
    trait Cable: Transport<Vec<u8>> {}
    impl Transport<Vec<u8>> for Box<dyn Cable> {
        fn send(&mut self, to: consensus_core::NodeId, message: Vec<u8>) {
            (**self).send(to, message);
        }
        fn flush(&mut self) {
            (**self).flush();
        }
    }

    fn node_parts<A: Algorithm, T>(it: NodeParts<A, T>) {
        let NodeParts {
            node,
            boot,
            members,
            protocol,
            options,
            recovered,
            durable,
            disk,
            reports,
            inbox,
            transport,
        } = it;
    }
    fn options(it: Options) {
        let Options {
            batch,
            inbox_messages,
            inbox_bytes,
            calls_queued,
            calls_bytes,
            calls_open,
            disk_backlog,
            events_waiting,
            placement,
            drain,
            status_every,
            idle_poll,
            seed,
        } = it;
    }
    fn placement(it: Placement) {
        match it {
            Placement::Together => {}
            Placement::Apart => {}
        }
    }
    fn leadership(it: Leadership) {
        let Leadership { epoch, leader } = it;
    }
    fn progress(it: Progress) {
        let Progress { applied, epoch, leadership } = it;
    }
    fn snapshots(it: Snapshots) {
        let Snapshots { keeper, reports } = it;
    }
    fn stages(it: Stages) {
        let Stages { queue, sync, network, apply } = it;
    }
    fn status(it: Status) {
        let Status { at, protocol, leader, log, last, durable, disk_full } = it;
    }
}
