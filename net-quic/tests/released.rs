//! Source compatibility: programs written against the first release still compile.
//!
//! An exhaustive public struct cannot gain a field, because struct literals name them all, and an
//! exhaustive public enum cannot gain a variant. A rename keeps the old name as an alias, and adds
//! a line here that uses it.
#![allow(deprecated, unused, clippy::all, clippy::unwrap_used)]

use consensus_core::NodeId;
use net_quic::{Role, Site, site::SiteError};
use tempfile::TempDir;

/// `Site` and `SiteError` are the former names of [`net_quic::ClusterDir`] and its error.
#[test]
fn site_and_its_error_keep_their_former_names() {
    let temp = TempDir::new().unwrap();
    let dir = temp.path().join("cluster");
    let site = Site::open_or_create(&dir, &["127.0.0.1:1".parse().unwrap()]).unwrap();
    assert!(site.data(NodeId(1)).is_dir());
    assert_eq!(site.identity(Role::Client).unwrap().name().role, Role::Client);
    std::fs::remove_dir_all(&dir).unwrap();

    std::fs::write(&dir, "a file").unwrap();
    match Site::open_or_create(&dir.join("below"), &[]) {
        Err(SiteError::Io { dir: named, source }) => {
            assert!(named.starts_with(&dir), "{source}");
        }
        other => panic!("{other:?}"),
    }
}

mod site_errors_by_name {
    use net_quic::site::SiteError::{self, Format, Io, Net};
    fn kind(it: SiteError) {
        match it {
            Net(source) => {}
            Format(source) => {}
            Io { dir, source } => {}
            _ => {}
        }
    }
}

mod front {
    use net_quic::*;
    use std::pin::Pin;
    async fn session(mut session: Session, text: String) {
        type Called<'a> =
            Pin<Box<dyn Future<Output = Result<bytes::Bytes, SessionError>> + Send + 'a>>;
        let boxed: Called<'_> = Box::pin(session.call("text"));
        boxed.await;
        fn made(session: &mut Session) -> Called<'_> {
            Box::pin(session.call(vec![1]))
        }
        session.call(&b"bytes"[..]).await;
        tokio::spawn(async move { session.call(text).await });
    }
    fn endpoint_config(it: EndpointConfig) {
        let EndpointConfig { node, boot, disk, cluster, address, identity, members, limits, link } =
            it;
    }
    fn limits(it: Limits) {
        let Limits {
            frame_bytes_max,
            queue_bytes,
            frame_deadline,
            handshake_deadline,
            idle_timeout,
            keep_alive,
            connection_age,
            receive_window,
            stream_receive_window,
            send_window,
            snapshot_bytes_per_second,
            initial_rtt,
            handshakes_unvalidated,
            handshakes,
            handshakes_from_one,
            clients,
            clients_of_one,
            calls,
            backoff,
            other_disk,
            versions,
        } = it;
    }
    fn link_error(it: LinkError) {
        let LinkError { command, reason } = it;
    }
    fn role(it: Role) {
        match it {
            Role::Node(_) => {}
            Role::Client => {}
            Role::Operator => {}
            Role::Authority => {}
        }
    }
    fn name(it: Name) {
        let Name { cluster, role, not_after } = it;
    }
}

#[cfg(feature = "hostile")]
mod hostile {
    use net_quic::hostile::*;
    fn raw(it: Raw) {
        let Raw { endpoint, connection } = it;
    }
    fn hello(it: Hello) {
        let Hello { magic, cluster, node, disk, boot, versions, frame_bytes_max } = it;
    }
}

mod node {
    use consensus_core::runtime::Runnable;
    use net_quic::node::*;
    fn durability(it: Durability) {
        match it {
            Durability::Fsync { dir, options } => {}
            Durability::Memory => {}
        }
    }
    fn settings<A: Runnable>(it: Settings<A>) {
        let Settings {
            cluster,
            node,
            identity,
            members,
            joins,
            contacts,
            listen,
            durability,
            files,
            protocol,
            runtime,
            limits,
            link,
        } = it;
    }
    fn joins(it: Joins) {
        match it {
            Joins::Founds => {}
            Joins::New => {}
            Joins::Again(_) => {}
        }
    }
}

/// Renamed functions keep their former names and signatures.
fn renamed_functions<A: net_quic::node::LogProtocol, S: consensus_core::StateMachine + 'static>() {
    use net_quic::{ClusterDir, Identity, NetError, node::RunningNode, recovery};
    use std::{net::SocketAddr, path::Path};

    let _: fn(Identity, &Path) -> Result<Identity, NetError> = Identity::revoking_those_in;
    let _: fn(&RunningNode<A>) -> bool = RunningNode::is_resting;
    let _: fn(S, &Path, &[SocketAddr]) -> Result<ClusterDir, recovery::RecoveryError> =
        recovery::found_with::<A, S>;
}
