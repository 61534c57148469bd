//! The node on a toy protocol, in process, on tokio's paused clock.

use super::{
    Inbox, NodeError, NodeParts, Options, Placement, Reports, Running, Transport, cluster, inbox,
    start,
    toy::{Blocker, Message, Record, Toy},
};
use crate::{
    Boot, ClientId, GroupId, Lsn, Members, NodeId, Sequence, Wire,
    service::{Answer, Manage, Refusal},
    storage::{Append, Completion, Disk, DiskFailure, Recovered},
};
use alloc::{boxed::Box, format, string::ToString, sync::Arc, vec, vec::Vec};
use bytes::Bytes;
use core::time::Duration;
use std::sync::{Mutex, PoisonError};
use tokio::{sync::Notify, task::JoinSet};

mod broken_state;
mod downgrade;
mod one_node;
mod restore;
mod slow_service;

/// Waits in real time, because the paused clock does not advance while a thread works.
async fn wait_until(description: &str, condition: impl Fn() -> bool) {
    let started_at = std::time::Instant::now();
    while !condition() {
        assert!(started_at.elapsed() < Duration::from_secs(60), "never: {description}");
        tokio::task::yield_now().await;
    }
}

fn body(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

fn call(node: &Running<Toy>, text: &str) -> super::Reply {
    node.handle().call(ClientId(1), Sequence(1), body(text))
}

fn start_three_nodes(options: &Options) -> Vec<Running<Toy>> {
    cluster::<Toy>(3, &Blocker::default(), options).expect("starts")
}

fn separate_task_options() -> Options {
    Options { placement: Placement::Apart, ..Options::default() }
}

async fn every_call_of_many_clients_completes(options: Options) {
    let nodes = start_three_nodes(&options);
    let mut clients = JoinSet::new();
    for client in 0..20_u64 {
        let handle = nodes[client as usize % 3].handle().clone();
        clients.spawn(async move {
            for sequence in 1..=50 {
                let request_body = body(&format!("{client}/{sequence}"));
                let response = handle
                    .call(ClientId(client.into()), Sequence(sequence), request_body.clone())
                    .await;
                assert_eq!(response, Answer::Done(request_body));
            }
        });
    }
    while let Some(client_result) = clients.join_next().await {
        client_result.expect("every response is correct");
    }
    for node in &nodes {
        wait_for_open_calls(node, 0).await;
    }
    let response_counts = nodes.iter().map(|node| node.counts().answers);
    assert_eq!(response_counts.sum::<u64>(), 1000);
    for node in nodes {
        node.shutdown().await.expect("stops in order");
    }
}

#[tokio::test(start_paused = true)]
async fn every_call_completes_with_the_service_on_the_pumps_task() {
    every_call_of_many_clients_completes(Options::default()).await;
}

#[tokio::test(start_paused = true)]
async fn every_call_completes_with_the_service_on_its_own_task() {
    every_call_of_many_clients_completes(separate_task_options()).await;
}

#[tokio::test(start_paused = true)]
async fn every_call_completes_when_a_batch_holds_one_input() {
    every_call_of_many_clients_completes(Options { batch: 1, ..Options::default() }).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_call_completes_on_several_threads() {
    every_call_of_many_clients_completes(Options::default()).await;
    every_call_of_many_clients_completes(separate_task_options()).await;
}

#[tokio::test(start_paused = true)]
async fn lost_messages_are_sent_again() {
    // An inbox with two messages per lane drops most messages of fifty concurrent calls.
    let nodes = start_three_nodes(&Options { inbox_messages: 2, ..Options::default() });
    let replies: Vec<_> = (0..50).map(|i| call(&nodes[0], &format!("call {i}"))).collect();
    for reply in replies {
        assert!(matches!(reply.await, Answer::Done(_)));
    }
}

#[tokio::test(start_paused = true)]
async fn a_full_queue_responds_busy() {
    let nodes = start_three_nodes(&Options { calls_queued: 2, ..Options::default() });
    // Nothing runs before the first await.
    let (first_reply, second_reply, third_reply) =
        (call(&nodes[0], "a"), call(&nodes[0], "b"), call(&nodes[0], "c"));
    assert_eq!(third_reply.await, Answer::Refused(Refusal::Busy));
    assert_eq!(first_reply.await, Answer::Done(body("a")));
    assert_eq!(second_reply.await, Answer::Done(body("b")));
    assert_eq!(nodes[0].counts().refused_busy, 1);
}

/// Otherwise callers that retry immediately would starve the node on a single thread.
#[tokio::test(start_paused = true)]
async fn a_rejected_caller_waits_for_capacity_until_the_queue_is_drained() {
    let nodes = start_three_nodes(&Options { calls_bytes: 100, ..Options::default() });
    let text = "x".repeat(60);
    let first_reply = call(&nodes[0], &text);
    let second_response = call(&nodes[0], &text).await;
    assert_eq!(second_response, Answer::Refused(Refusal::Busy));
    let mut capacity_wait = Box::pin(nodes[0].handle().room());
    let is_pending = core::future::poll_fn(|context| {
        core::task::Poll::Ready(capacity_wait.as_mut().poll(context).is_pending())
    });
    assert!(is_pending.await, "the node has not run yet");
    capacity_wait.await;
    let retry_reply = call(&nodes[0], &text);
    assert_eq!(first_reply.await, Answer::Done(body(&text)));
    assert_eq!(retry_reply.await, Answer::Done(body(&text)));
}

#[tokio::test(start_paused = true)]
async fn options_with_which_a_node_would_do_nothing_are_rejected() {
    let (zero_batch_options, zero_inbox_options) = (
        Options { batch: 0, ..Options::default() },
        Options { inbox_messages: 0, ..Options::default() },
    );
    for (options, option_name) in
        [(zero_batch_options, "`batch`"), (zero_inbox_options, "`inbox_messages`")]
    {
        let error = cluster::<Toy>(3, &Blocker::default(), &options).map(drop);
        let error = error.expect_err("it would hang").to_string();
        assert!(error.contains(option_name), "{error}");
    }
}

#[tokio::test(start_paused = true)]
async fn more_open_calls_than_allowed_are_rejected_as_busy() {
    let nodes = start_three_nodes(&Options { calls_open: 1, ..Options::default() });
    let (first_reply, second_reply) = (call(&nodes[0], "a"), call(&nodes[0], "b"));
    assert_eq!(second_reply.await, Answer::Refused(Refusal::Busy));
    assert_eq!(first_reply.await, Answer::Done(body("a")));
}

/// A service on its own thread updates the counter shortly after it responds.
async fn wait_for_open_calls(node: &Running<Toy>, call_count: u64) {
    let has_expected_count = || node.counts().calls_open == call_count;
    wait_until("the open calls are counted", has_expected_count).await;
}

#[tokio::test(start_paused = true)]
async fn a_dropped_reply_abandons_the_call() {
    for options in [Options::default(), separate_task_options()] {
        let nodes = start_three_nodes(&options);
        let reply = call(&nodes[0], "later");
        // Complete another call, so that the service has seen the first.
        assert_eq!(call(&nodes[0], "after").await, Answer::Done(body("after")));
        wait_for_open_calls(&nodes[0], 1).await;
        drop(reply);
        assert_eq!(call(&nodes[0], "after").await, Answer::Done(body("after")));
        wait_for_open_calls(&nodes[0], 0).await;
    }
    // A call that is dropped before the service sees it never arrives. A service on its own thread
    // may already have seen it.
    let nodes = start_three_nodes(&Options::default());
    drop(call(&nodes[0], "panic"));
    assert_eq!(call(&nodes[0], "after").await, Answer::Done(body("after")));
}

#[tokio::test(start_paused = true)]
async fn a_service_is_woken_at_its_deadline() {
    for options in [Options::default(), separate_task_options()] {
        let nodes = start_three_nodes(&options);
        let started_at = tokio::time::Instant::now();
        assert_eq!(call(&nodes[0], "later").await, Answer::Done(body("later")));
        let elapsed = started_at.elapsed();
        assert!(elapsed >= Duration::from_secs(1), "{elapsed:?}");
        assert!(elapsed < Duration::from_millis(1010), "{elapsed:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_call_that_meets_a_lock_after_its_deadline_is_not_retried() {
    for options in [Options::default(), separate_task_options()] {
        let nodes = start_three_nodes(&options);
        let started_at = tokio::time::Instant::now();
        let deadline = started_at + Duration::from_millis(2_500);
        let call_options = super::CallOptions::default().with_deadline(deadline);
        let reply =
            nodes[0].handle().call_with(ClientId(1), Sequence(1), body("locked"), call_options);
        let answer = tokio::time::timeout(Duration::from_secs(10), reply).await;
        assert_eq!((answer.ok(), started_at.elapsed().as_secs()), (Some(Answer::Unknown), 3));
        wait_for_open_calls(&nodes[0], 0).await;
    }
}

#[tokio::test(start_paused = true)]
async fn an_idle_node_sleeps() {
    let nodes = start_three_nodes(&Options::default());
    assert_eq!(call(&nodes[0], "on").await, Answer::Done(body("on")));
    let total_batches = || nodes.iter().map(|node| node.counts().batches).sum::<u64>();
    tokio::time::sleep(Duration::from_secs(1)).await;
    let batches_before = total_batches();
    assert!(nodes[0].status().last > Lsn::ZERO, "its last status is shown");
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert_eq!(total_batches(), batches_before);
}

#[tokio::test(start_paused = true)]
async fn shutdown_waits_for_open_calls_and_then_reports_unknown() {
    for options in [Options::default(), separate_task_options()] {
        let mut nodes = start_three_nodes(&options);
        for node in nodes.drain(1..) {
            node.shutdown().await.expect("stops in order");
        }
        let node = nodes.remove(0);
        let open_call = call(&node, "no majority is left");
        // Wait until the call is open, because a queued call would be rejected.
        wait_for_open_calls(&node, 1).await;
        let handle = node.handle().clone();
        let shutdown_task = tokio::spawn(node.shutdown());
        assert_eq!(open_call.await, Answer::Unknown);
        shutdown_task.await.expect("no panic").expect("stops in order");
        let late_call = handle.call(ClientId(1), Sequence(2), body("late"));
        assert_eq!(late_call.await, Answer::Refused(Refusal::ShuttingDown));
    }
}

#[tokio::test(start_paused = true)]
async fn a_panic_of_the_service_stops_its_node_and_no_other() {
    for options in [Options::default(), separate_task_options()] {
        let mut nodes = start_three_nodes(&options);
        let panicking_call = call(&nodes[0], "panic");
        assert_eq!(panicking_call.await, Answer::Unknown);
        let error = nodes[0].wait().await.expect_err("must not go on");
        assert!(matches!(error, NodeError::Panicked { .. }), "{error}");
        let late_response = call(&nodes[0], "late").await;
        assert_eq!(late_response, Answer::Refused(Refusal::ShuttingDown));
        assert_eq!(call(&nodes[1], "on").await, Answer::Done(body("on")));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 3)]
async fn a_service_that_blocks_on_its_own_task_does_not_delay_agreement() {
    a_blocked_service_does_not_delay_agreement().await;
}

/// Like a machine with one CPU.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_service_that_blocks_does_not_delay_agreement_on_one_thread() {
    a_blocked_service_does_not_delay_agreement().await;
}

#[expect(clippy::await_holding_lock, reason = "the service must block meanwhile")]
async fn a_blocked_service_does_not_delay_agreement() {
    let blocker = Blocker::default();
    let mut nodes = cluster::<Toy>(3, &blocker, &separate_task_options()).expect("starts");
    // Two nodes are left, so that the blocked node is needed for a majority.
    nodes.remove(2).shutdown().await.expect("stops in order");
    let blocker_guard = blocker.lock().unwrap_or_else(PoisonError::into_inner);
    let blocked_call = call(&nodes[0], "block");
    wait_until("it is called", || nodes[0].counts().calls > 0).await;
    assert_eq!(call(&nodes[1], "on").await, Answer::Done(body("on")));
    // Operators can see the hang. Keep calling, because an idle node publishes no status.
    while nodes[0].counts().service_busy_ns == 0 {
        assert_eq!(call(&nodes[1], "on").await, Answer::Done(body("on")));
    }
    drop(blocker_guard);
    assert_eq!(blocked_call.await, Answer::Done(body("block")));
    while nodes[0].counts().service_busy_ns > 0 {
        assert_eq!(call(&nodes[1], "on").await, Answer::Done(body("on")));
    }
}

#[expect(clippy::await_holding_lock, reason = "the service must block meanwhile")]
#[tokio::test(start_paused = true)]
async fn a_service_that_does_not_return_does_not_block_shutdown() {
    let blocker = Blocker::default();
    let mut nodes = cluster::<Toy>(1, &blocker, &separate_task_options()).expect("starts");
    let node = nodes.remove(0);
    let blocker_guard = blocker.lock().unwrap_or_else(PoisonError::into_inner);
    let mut blocked_call = Box::pin(call(&node, "block"));
    wait_until("it is called", || node.counts().calls > 0).await;
    let shutdown_task = tokio::spawn(node.shutdown());
    // The paused clock does not advance by itself while a thread works.
    for _ in 0..60 {
        tokio::time::advance(Duration::from_secs(1)).await;
    }
    let poll_once = core::future::poll_fn(|context| {
        core::task::Poll::Ready(blocked_call.as_mut().poll(context))
    });
    assert_eq!(poll_once.await, core::task::Poll::Ready(Answer::Unknown));
    let error = shutdown_task.await.expect("no panic").expect_err("it hangs");
    assert!(matches!(error, NodeError::Hangs { .. }), "{error}");
    drop(blocker_guard);
}
