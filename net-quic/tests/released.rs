//! Source compatibility: programs written against the first release still compile.
//!
//! `.ci/api` checks the fields and variants of released types.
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
