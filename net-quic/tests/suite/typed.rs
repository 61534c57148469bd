//! The typed client, and log indexes in a typed application.
#![allow(clippy::unwrap_used)]

use crate::cluster::WAIT_LIMIT;
use consensus_core::{
    Index, NodeId,
    typed::{Application, IndexedApplication, Typed, TypedError},
};
use net_quic::{TypedCallError, testing::TestCluster};
use raft::Raft;
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;

/// The indexes of all commands.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Journal(Vec<u64>);

#[derive(Serialize, Deserialize)]
enum Command {
    Append,
    #[serde(skip)]
    Unencodable,
}

impl IndexedApplication for Journal {
    type Command = Command;
    type Query = ();
    /// The index of the command or query, and the journal.
    type Reply = (u64, Vec<u64>);

    fn apply_at(&mut self, index: Index, _: Command) -> Self::Reply {
        self.0.push(index.0);
        (index.0, self.0.clone())
    }

    fn read_at(&self, applied: Index, (): ()) -> Self::Reply {
        (applied.0, self.0.clone())
    }
}

#[tokio::test]
async fn concurrent_commands_get_distinct_indexes_that_survive_a_restart() {
    let mut cluster = TestCluster::<Raft, _>::start(1, |_, _| Typed(Journal::default())).await;
    let journal_client = cluster.dir().client().unwrap().typed::<Journal>(WAIT_LIMIT);
    let mut calls = JoinSet::new();
    for _ in 0..8 {
        let journal_client = journal_client.clone();
        calls.spawn(async move { journal_client.call(&Command::Append).await.unwrap().0 });
    }
    let mut indexes = calls.join_all().await;
    indexes.sort_unstable();
    assert!(indexes.is_sorted_by(|earlier, later| earlier < later), "{indexes:?}");

    cluster.stop(NodeId(1)).await;
    cluster.run(NodeId(1)).await;
    let (applied_index, replayed_indexes) = journal_client.read(&()).await.unwrap();
    assert_eq!(replayed_indexes, indexes);
    assert!(applied_index >= indexes[7], "{applied_index} {indexes:?}");
}

#[tokio::test]
async fn a_command_is_applied_once_and_errors_tell_whether_it_may_have_been() {
    let cluster = TestCluster::<Raft, _>::start(1, |_, _| Typed(Journal::default())).await;
    let client = cluster.dir().client().unwrap();
    let journal_client = client.typed::<Journal>(WAIT_LIMIT);
    let mut session = journal_client.session().await.unwrap();
    let is_nothing_to_repeat = |result| matches!(result, Err(TypedCallError::NothingToRepeat));
    assert!(is_nothing_to_repeat(session.repeat().await));
    let first_reply = session.call(&Command::Append).await.unwrap();
    assert_eq!(session.repeat().await.unwrap(), first_reply);

    // `repeat` resumes a call that was dropped before it was polled.
    drop(session.call(&Command::Append));
    let (second_index, applied_indexes) = session.repeat().await.unwrap();
    assert_eq!(applied_indexes, [first_reply.0, second_index]);

    let error = session.call(&Command::Unencodable).await.unwrap_err();
    assert!(!error.is_unknown(), "{error}");
    assert!(is_nothing_to_repeat(session.repeat().await));

    /// `Journal` decodes only the command "Append", and its replies are not booleans.
    struct MismatchedApplication;
    impl Application for MismatchedApplication {
        type Command = String;
        type Query = ();
        type Reply = bool;
        fn apply(&mut self, _: String) -> bool {
            true
        }
        fn read(&self, (): ()) -> bool {
            true
        }
    }
    let mismatched_client = client.typed::<MismatchedApplication>(WAIT_LIMIT);
    let error = mismatched_client.call(&"Truncate".into()).await.unwrap_err();
    let is_rejected = matches!(error, TypedCallError::Encoding(TypedError::Refused(_)));
    assert!(is_rejected, "{error}");
    assert_eq!(journal_client.read(&()).await.unwrap().1.len(), 2);
    let error = mismatched_client.call(&"Append".into()).await.unwrap_err();
    assert!(error.is_unknown(), "{error}");
    assert_eq!(journal_client.read(&()).await.unwrap().1.len(), 3);
}
