//! Sessions: which call `repeat` retries, how long a call may take, and how its outcome is
//! reported.
#![allow(clippy::unwrap_used)]

use crate::cluster::{Echo, Node, WAIT_LIMIT, client, generate_ca, in_virtual_time, node};
use bytes::Bytes;
use consensus_core::{
    ClientId, Sequence,
    service::{Answer, Refusal},
};
use net_quic::{Client, Gateway, Role, SessionError, SessionOptions};
use std::{
    sync::atomic::{AtomicBool, Ordering::SeqCst},
    time::Duration,
};
use tokio::time::sleep;

/// A node that serves `gateway`, and a client of it.
fn start_node_and_client(gateway: impl Gateway) -> (Node, Client) {
    let ca = generate_ca();
    let node_1 = node(&ca, 1, 1);
    node_1.endpoint.serve(gateway, String::new);
    let client = client(&ca, Role::Client, &[&node_1]);
    (node_1, client)
}

/// The response of [`Echo`].
fn echo_response(sequence: u64, body: &str) -> Bytes {
    [&sequence.to_le_bytes()[..], body.as_bytes()].concat().into()
}

/// A `select!` that polls its timeout first drops the call unpolled. `repeat` must not return the
/// previous call's result.
#[tokio::test]
async fn repeat_retries_a_call_that_was_dropped_unpolled() {
    let (_node_1, client) = start_node_and_client(Echo);
    let mut session = client.session(WAIT_LIMIT).await.unwrap();
    assert_eq!(session.call("one").await.unwrap(), echo_response(1, "one"));
    drop(session.call("two"));
    assert_eq!(session.repeat("two").await.unwrap(), echo_response(2, "two"));
    assert_eq!(session.repeat("two").await.unwrap(), echo_response(2, "two"));

    let session_pool = client.session_pool(WAIT_LIMIT);
    assert_eq!(session_pool.call("one").await.unwrap(), echo_response(1, "one"));
    let mut session = session_pool.session().await.unwrap();
    drop(session.call("two"));
    assert_eq!(session.repeat("two").await.unwrap(), echo_response(2, "two"));
    drop(session);
    // The last call of this session was another caller's.
    let mut session = session_pool.session().await.unwrap();
    assert_eq!(session.repeat("three").await.unwrap(), echo_response(3, "three"));
}

/// On a slow link, a large command takes longer than one attempt, and each attempt resends it.
#[test]
fn a_call_that_takes_longer_than_an_attempt_completes() {
    in_virtual_time(async {
        const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(50);
        struct SlowGateway;
        impl Gateway for SlowGateway {
            async fn call(&self, _: ClientId, sequence: Sequence, _: Bytes) -> Answer {
                if sequence > Sequence(0) {
                    sleep(10 * ATTEMPT_TIMEOUT).await;
                }
                Answer::Done(Bytes::new())
            }
        }
        let (_node_1, client) = start_node_and_client(SlowGateway);
        let options = SessionOptions::new(WAIT_LIMIT).with_attempt(ATTEMPT_TIMEOUT);
        let mut session = client.session_with(options).await.unwrap();
        session.call("a long command").await.unwrap();
    });
}

#[test]
fn one_call_of_a_pool_has_a_deadline_of_its_own() {
    in_virtual_time(async {
        struct SilentGateway;
        impl Gateway for SilentGateway {
            async fn call(&self, _: ClientId, sequence: Sequence, _: Bytes) -> Answer {
                if sequence > Sequence(0) {
                    std::future::pending::<()>().await;
                }
                Answer::Done(Bytes::new())
            }
        }
        let (_node_1, client) = start_node_and_client(SilentGateway);
        let session_pool = client.session_pool(Duration::MAX);
        // Open the session first, because connecting takes time too.
        drop(session_pool.session().await.unwrap());
        let call = session_pool.call_within("one", Duration::from_millis(500));
        assert!(matches!(call.await, Err(SessionError::Unknown)));
    });
}

/// A leader accepts a large command and crashes. The next leader has a lower limit for new
/// commands, but still commits this one. Retrying until the outcome is known would never end.
#[test]
fn a_rejection_after_an_attempt_of_unknown_outcome_does_not_rule_out_execution() {
    in_virtual_time(async {
        #[derive(Default)]
        struct UnknownThenRejectGateway(AtomicBool);
        impl Gateway for UnknownThenRejectGateway {
            async fn call(&self, _: ClientId, sequence: Sequence, _: Bytes) -> Answer {
                match sequence {
                    Sequence(0) => Answer::Done(Bytes::new()),
                    _ if self.0.swap(true, SeqCst) => Answer::Refused(Refusal::TooLarge),
                    _ => Answer::Unknown,
                }
            }
        }
        let (_node_1, client) = start_node_and_client(UnknownThenRejectGateway::default());
        let mut session = client.session(WAIT_LIMIT).await.unwrap();
        // Enough for the second attempt.
        session.patience = Duration::from_secs(2);
        let result = session.call("a long command").await;
        let expired_refusal = Refusal::SessionExpired;
        let may_have_executed =
            matches!(&result, Err(SessionError::Refused(refusal)) if *refusal == expired_refusal);
        assert!(may_have_executed, "{result:?}");
        session.patience = WAIT_LIMIT;
        let second_result = session.call("another").await;
        let is_rejected = matches!(second_result, Err(SessionError::Refused(Refusal::TooLarge)));
        assert!(is_rejected, "{second_result:?}");
    });
}

/// The pool opens a session, calls, opens another session because the first has expired, and calls
/// again.
#[test]
fn all_steps_of_a_pooled_call_have_one_deadline() {
    in_virtual_time(async {
        const TIMEOUT: Duration = Duration::from_secs(2);
        /// Takes most of the time for each step.
        struct ExpiringGateway;
        impl Gateway for ExpiringGateway {
            async fn call(&self, _: ClientId, sequence: Sequence, _: Bytes) -> Answer {
                sleep(TIMEOUT * 3 / 4).await;
                match sequence {
                    Sequence(0) => Answer::Done(Bytes::new()),
                    _ => Answer::Refused(Refusal::SessionExpired),
                }
            }
        }
        let (_node_1, client) = start_node_and_client(ExpiringGateway);
        let options = SessionOptions::new(TIMEOUT).with_attempt(TIMEOUT);
        let session_pool = client.session_pool_with(options);
        tokio::select! {
            biased;
            call_result = session_pool.call("a command") => assert!(call_result.is_err()),
            () = sleep(2 * TIMEOUT) => panic!("the call exceeded its deadline"),
        }
    });
}
