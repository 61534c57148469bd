//! A node whose service runs on its own task, and is slow or hangs.

use super::*;
use crate::{
    Algorithm as _,
    runtime::{AwakeGroups, Context, start_on},
};

/// Unhandled events stay in memory, and a few large commands would exhaust it.
#[expect(
    clippy::await_holding_lock,
    reason = "the service must block meanwhile"
)]
#[tokio::test(start_paused = true)]
async fn a_service_that_is_many_bytes_behind_holds_back_the_log_but_not_urgent_messages() {
    let options = Options {
        events_waiting: 1,
        ..separate_task_options()
    };
    let (parts, disk, sent) = parts(Vec::new(), options);
    let blocker = Arc::clone(&parts.protocol);
    let bench = run((parts, disk, sent));
    let reply = call(&bench.node, "a");
    until("the disk has it", || bench.disk.record_count() > 0).await;
    let closed = blocker.lock().unwrap_or_else(PoisonError::into_inner);
    let blocked = call(&bench.node, "block");
    until("it is called", || bench.node.counts().calls >= 2).await;
    // More than the 4 KiB that may wait with one event.
    while bench.node.counts().record_bytes <= 4 << 10 {
        receive(bench.node.inbox(), Message::Store { number: 7 }).await;
        settle().await;
    }
    let last = bench.disk.record_count();
    bench.completion.durable(GroupId(0), Lsn(last as u64));
    let number = 1 << 48 | 1 << 32 | 1;
    receive(bench.node.inbox(), Message::Stored { number }).await;
    settle().await;
    let before = bench.node.counts();
    assert_eq!(before.events_waiting, 1, "the response to the first call");
    receive(bench.node.inbox(), Message::Store { number: 8 }).await;
    receive(bench.node.inbox(), Message::Stored { number: 8 }).await;
    settle().await;
    assert_eq!(bench.disk.record_count(), last, "log messages wait");
    let received = bench.node.counts().since(&before).messages_received;
    assert_eq!(received, 1, "control messages flow");
    drop(closed);
    assert_eq!(blocked.await, Answer::Done(body("block")));
    assert_eq!(reply.await, Answer::Done(body("a")));
    until("the log makes progress", || {
        bench.disk.record_count() > last
    })
    .await;
}

/// Otherwise a leader that needs this node would get no response until the whole batch is applied.
#[expect(
    clippy::await_holding_lock,
    reason = "the service must block meanwhile"
)]
#[tokio::test(start_paused = true)]
async fn a_node_resumes_reading_when_its_service_has_handled_enough_of_a_batch() {
    let options = Options {
        events_waiting: 2,
        ..separate_task_options()
    };
    let (parts, disk, sent) = parts(Vec::new(), options);
    let blocker = Arc::clone(&parts.protocol);
    let bench = run((parts, disk, sent));
    let (first, second) = (call(&bench.node, "a"), call(&bench.node, "wait"));
    until("the disk has both", || bench.disk.record_count() >= 2).await;
    let closed = blocker.lock().unwrap_or_else(PoisonError::into_inner);
    // The two events together exceed the byte limit, but one alone does not.
    while bench.node.counts().record_bytes <= 9 << 10 {
        receive(bench.node.inbox(), Message::Store { number: 7 }).await;
        settle().await;
    }
    let last = bench.disk.record_count();
    bench.completion.durable(GroupId(0), Lsn(last as u64));
    for call in 1..=2 {
        let number = 1 << 48 | 1 << 32 | call;
        receive(bench.node.inbox(), Message::Stored { number }).await;
    }
    settle().await;
    receive(bench.node.inbox(), Message::Store { number: 8 }).await;
    until("the log makes progress", || {
        bench.disk.record_count() > last
    })
    .await;
    drop(closed);
    assert_eq!(first.await, Answer::Done(body("a")));
    assert_eq!(second.await, Answer::Done(body("wait")));
}

/// Tokio has a limited number of blocking threads, and hung services can occupy them all.
#[expect(
    clippy::await_holding_lock,
    reason = "the services must block meanwhile"
)]
#[test]
fn a_node_whose_service_finds_no_thread_reports_it_and_shuts_down_cleanly() {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .max_blocking_threads(2)
        .build();
    runtime.expect("starts").block_on(async {
        let bench = bench(separate_task_options());
        let reply = call(&bench.node, "a");
        until("the disk has it", || bench.disk.record_count() > 0).await;
        let blocker = Blocker::default();
        let closed = blocker.lock().unwrap_or_else(PoisonError::into_inner);
        let mut hanging = Vec::new();
        for _ in 0..2 {
            let node = cluster::<Toy>(1, &blocker, &separate_task_options())
                .expect("starts")
                .remove(0);
            let open = call(&node, "block");
            until("it is called", || node.counts().calls > 0).await;
            hanging.push((node, open));
        }
        bench.completion.durable(GroupId(0), Lsn(1));
        let number = 1 << 48 | 1 << 32 | 1;
        receive(bench.node.inbox(), Message::Stored { number }).await;
        for _ in 0..20 {
            tokio::time::advance(Duration::from_millis(100)).await;
            settle().await;
        }
        assert!(bench.node.counts().service_busy_ns > 0);
        let stopped = tokio::spawn(bench.node.shutdown());
        let since = std::time::Instant::now();
        while !stopped.is_finished() {
            // Only a guard against hanging forever, not a performance bound.
            assert!(since.elapsed() < Duration::from_secs(60), "it waits");
            tokio::time::advance(Duration::from_secs(1)).await;
        }
        let result = stopped.await.expect("no panic");
        result.expect("its own service does not hang");
        assert_eq!(reply.await, Answer::Unknown);
        drop(closed);
    });
}

/// Services with short batches share a thread. `busy` calls are rejected without using the log.
#[expect(
    clippy::await_holding_lock,
    reason = "the service must block meanwhile"
)]
async fn one_of_many_services_hangs_and_another_responds() {
    let (awake, busy) = (AwakeGroups::default(), Answer::Refused(Refusal::Busy));
    let [(hanging, blocker), (healthy, _)] = [(); 2].map(|()| {
        let (parts, ..) = parts(Vec::new(), separate_task_options());
        let blocker = Arc::clone(&parts.protocol);
        let service = Toy::service(&parts.protocol, &parts.members, parts.node, parts.boot);
        let context = Context {
            among: Some(&awake),
            ..Context::default()
        };
        let node = start_on(parts, Box::new(service), None, &context);
        (node.expect("starts"), blocker)
    });
    for _ in 0..100 {
        assert_eq!(call(&hanging, "busy").await, busy);
        assert_eq!(call(&healthy, "busy").await, busy);
    }
    let closed = blocker.lock().unwrap_or_else(PoisonError::into_inner);
    let blocked = call(&hanging, "block");
    for _ in 0..100 {
        let reply = tokio::spawn(call(&healthy, "busy"));
        until("it responds", || reply.is_finished()).await;
        assert_eq!(reply.await.expect("no panic"), busy);
    }
    drop(closed);
    assert_eq!(blocked.await, Answer::Done(body("block")));
}

#[tokio::test]
async fn a_service_that_was_quick_and_then_hangs_holds_up_no_other() {
    one_of_many_services_hangs_and_another_responds().await;
}

#[tokio::test(start_paused = true)]
async fn a_hung_service_holds_up_no_other_while_the_clock_is_paused() {
    one_of_many_services_hangs_and_another_responds().await;
}
