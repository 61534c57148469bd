//! A node whose service runs on its own task, and is slow or hangs.

use super::*;
use crate::{
    Algorithm as _,
    runtime::{AwakeGroups, Context, start_on},
};

/// Unhandled events stay in memory, and a few large commands would exhaust it.
#[expect(clippy::await_holding_lock, reason = "the service must block meanwhile")]
#[tokio::test(start_paused = true)]
async fn a_service_that_is_many_bytes_behind_holds_back_the_log_but_not_urgent_messages() {
    let options = Options { events_waiting: 1, ..separate_task_options() };
    let (parts, disk, transport) = node_parts(Vec::new(), options);
    let blocker = Arc::clone(&parts.protocol);
    let fixture = start_from_parts((parts, disk, transport));
    let reply = call(&fixture.node, "a");
    wait_until("the disk has it", || fixture.disk.record_count() > 0).await;
    let blocker_guard = blocker.lock().unwrap_or_else(PoisonError::into_inner);
    let blocked_call = call(&fixture.node, "block");
    wait_until("it is called", || fixture.node.counts().calls >= 2).await;
    // More than the 4 KiB that may wait with one event.
    while fixture.node.counts().record_bytes <= 4 << 10 {
        receive(fixture.node.inbox(), Message::Store { number: 7 }).await;
        run_until_idle().await;
    }
    let record_count_before = fixture.disk.record_count();
    fixture.completion.durable(GroupId(0), Lsn(record_count_before as u64));
    let message_id = 1 << 48 | 1 << 32 | 1;
    receive(fixture.node.inbox(), Message::Stored { number: message_id }).await;
    run_until_idle().await;
    let counts_before = fixture.node.counts();
    assert_eq!(counts_before.events_waiting, 1, "the response to the first call");
    receive(fixture.node.inbox(), Message::Store { number: 8 }).await;
    receive(fixture.node.inbox(), Message::Stored { number: 8 }).await;
    run_until_idle().await;
    assert_eq!(fixture.disk.record_count(), record_count_before, "log messages wait");
    let received_count = fixture.node.counts().since(&counts_before).messages_received;
    assert_eq!(received_count, 1, "control messages flow");
    drop(blocker_guard);
    assert_eq!(blocked_call.await, Answer::Done(body("block")));
    assert_eq!(reply.await, Answer::Done(body("a")));
    wait_until("the log makes progress", || fixture.disk.record_count() > record_count_before)
        .await;
}

/// Otherwise a leader that needs this node would get no response until the whole batch is applied.
#[expect(clippy::await_holding_lock, reason = "the service must block meanwhile")]
#[tokio::test(start_paused = true)]
async fn a_node_resumes_reading_when_its_service_has_handled_enough_of_a_batch() {
    let options = Options { events_waiting: 2, ..separate_task_options() };
    let (parts, disk, transport) = node_parts(Vec::new(), options);
    let blocker = Arc::clone(&parts.protocol);
    let fixture = start_from_parts((parts, disk, transport));
    let (first_reply, second_reply) = (call(&fixture.node, "a"), call(&fixture.node, "wait"));
    wait_until("the disk has both", || fixture.disk.record_count() >= 2).await;
    let blocker_guard = blocker.lock().unwrap_or_else(PoisonError::into_inner);
    // The two events together exceed the byte limit, but one alone does not.
    while fixture.node.counts().record_bytes <= 9 << 10 {
        receive(fixture.node.inbox(), Message::Store { number: 7 }).await;
        run_until_idle().await;
    }
    let record_count_before = fixture.disk.record_count();
    fixture.completion.durable(GroupId(0), Lsn(record_count_before as u64));
    for call_number in 1..=2 {
        let message_id = 1 << 48 | 1 << 32 | call_number;
        receive(fixture.node.inbox(), Message::Stored { number: message_id }).await;
    }
    run_until_idle().await;
    receive(fixture.node.inbox(), Message::Store { number: 8 }).await;
    wait_until("the log makes progress", || fixture.disk.record_count() > record_count_before)
        .await;
    drop(blocker_guard);
    assert_eq!(first_reply.await, Answer::Done(body("a")));
    assert_eq!(second_reply.await, Answer::Done(body("wait")));
}

/// Tokio has a limited number of blocking threads, and hung services can occupy them all.
#[expect(clippy::await_holding_lock, reason = "the services must block meanwhile")]
#[test]
fn a_node_whose_service_finds_no_thread_reports_it_and_shuts_down_cleanly() {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .max_blocking_threads(2)
        .build();
    runtime.expect("starts").block_on(async {
        let fixture = start_fixture(separate_task_options());
        let reply = call(&fixture.node, "a");
        wait_until("the disk has it", || fixture.disk.record_count() > 0).await;
        let blocker = Blocker::default();
        let blocker_guard = blocker.lock().unwrap_or_else(PoisonError::into_inner);
        let mut hung_nodes = Vec::new();
        for _ in 0..2 {
            let node =
                cluster::<Toy>(1, &blocker, &separate_task_options()).expect("starts").remove(0);
            let open_call = call(&node, "block");
            wait_until("it is called", || node.counts().calls > 0).await;
            hung_nodes.push((node, open_call));
        }
        fixture.completion.durable(GroupId(0), Lsn(1));
        let message_id = 1 << 48 | 1 << 32 | 1;
        receive(fixture.node.inbox(), Message::Stored { number: message_id }).await;
        for _ in 0..20 {
            tokio::time::advance(Duration::from_millis(100)).await;
            run_until_idle().await;
        }
        assert!(fixture.node.counts().service_busy_ns > 0);
        let shutdown_task = tokio::spawn(fixture.node.shutdown());
        let started_at = std::time::Instant::now();
        while !shutdown_task.is_finished() {
            // Only a guard against hanging forever, not a performance bound.
            assert!(started_at.elapsed() < Duration::from_secs(60), "it waits");
            tokio::time::advance(Duration::from_secs(1)).await;
        }
        let result = shutdown_task.await.expect("no panic");
        result.expect("its own service does not hang");
        assert_eq!(reply.await, Answer::Unknown);
        drop(blocker_guard);
    });
}

/// Services with short batches share a thread. `busy` calls are rejected without using the log.
#[expect(clippy::await_holding_lock, reason = "the service must block meanwhile")]
async fn one_of_many_services_hangs_and_another_responds() {
    let (awake_groups, busy_response) = (AwakeGroups::default(), Answer::Refused(Refusal::Busy));
    let [(hung_node, blocker), (healthy_node, _)] = [(); 2].map(|()| {
        let (parts, ..) = node_parts(Vec::new(), separate_task_options());
        let blocker = Arc::clone(&parts.protocol);
        let service = Toy::service(&parts.protocol, &parts.members, parts.node, parts.boot);
        let context = Context { among: Some(&awake_groups), ..Context::default() };
        let node = start_on(parts, Box::new(service), None, &context);
        (node.expect("starts"), blocker)
    });
    for _ in 0..100 {
        assert_eq!(call(&hung_node, "busy").await, busy_response);
        assert_eq!(call(&healthy_node, "busy").await, busy_response);
    }
    let blocker_guard = blocker.lock().unwrap_or_else(PoisonError::into_inner);
    let blocked_call = call(&hung_node, "block");
    for _ in 0..100 {
        let call_task = tokio::spawn(call(&healthy_node, "busy"));
        wait_until("it responds", || call_task.is_finished()).await;
        assert_eq!(call_task.await.expect("no panic"), busy_response);
    }
    drop(blocker_guard);
    assert_eq!(blocked_call.await, Answer::Done(body("block")));
}

#[tokio::test]
async fn a_pooled_service_that_hangs_blocks_no_other_service() {
    one_of_many_services_hangs_and_another_responds().await;
}

#[tokio::test(start_paused = true)]
async fn a_hung_service_holds_up_no_other_while_the_clock_is_paused() {
    one_of_many_services_hangs_and_another_responds().await;
}
