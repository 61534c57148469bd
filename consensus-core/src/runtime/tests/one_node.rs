//! One node with a mock disk and mock peers.

use super::*;

mod service_apart;

/// A disk that syncs on the test's request.
#[derive(Clone, Default)]
struct Manual(Arc<Mutex<(Vec<Append>, usize)>>);

struct ManualDisk(Manual);

impl Manual {
    fn record_count(&self) -> usize {
        let state = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        state.0.iter().map(Append::count).sum()
    }

    fn batches(&self) -> usize {
        self.0
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .0
            .len()
    }

    fn set_backlog(&self, bytes: usize) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).1 = bytes;
    }
}

impl Disk for ManualDisk {
    fn append(&mut self, append: Append) {
        let mut state = self.0.0.lock().unwrap_or_else(PoisonError::into_inner);
        state.0.push(append);
    }
    fn release(&mut self, _: GroupId, _: Lsn) {}
    fn backlog(&self) -> usize {
        self.0.0.lock().unwrap_or_else(PoisonError::into_inner).1
    }
}

/// Records the messages that a node sends.
#[derive(Clone, Default)]
struct RecordingTransport {
    messages: Arc<Mutex<Vec<(NodeId, Message)>>>,
    /// Notified by every flush, if a separate task sends the messages.
    carrier: Option<Arc<Notify>>,
}

impl RecordingTransport {
    fn take(&self) -> Vec<(NodeId, Message)> {
        let mut messages = self.messages.lock().unwrap_or_else(PoisonError::into_inner);
        core::mem::take(&mut *messages)
    }
}

impl Transport<Message> for RecordingTransport {
    fn send(&mut self, to: NodeId, message: Message) {
        let mut sent = self.messages.lock().unwrap_or_else(PoisonError::into_inner);
        sent.push((to, message));
    }
    fn flush(&mut self) {
        if let Some(carrier) = &self.carrier {
            carrier.notify_one();
        }
    }
    fn is_carried(&self) -> bool {
        self.carrier.is_some()
    }
}

struct Bench {
    node: Running<Toy>,
    disk: Manual,
    sent: RecordingTransport,
    completion: Box<dyn Completion>,
}

fn parts(
    recovered: Vec<Recovered>,
    options: Options,
) -> (
    NodeParts<Toy, RecordingTransport>,
    Manual,
    RecordingTransport,
) {
    let reports = Reports::new(GroupId(0));
    let (disk, sent) = (Manual::default(), RecordingTransport::default());
    let parts = NodeParts {
        node: NodeId(1),
        boot: Boot(1),
        members: Members::new([NodeId(1), NodeId(2), NodeId(3)]).expect("three"),
        protocol: Blocker::default(),
        inbox: inbox(&reports, &options),
        options,
        recovered,
        durable: Lsn::ZERO,
        disk: Box::new(ManualDisk(disk.clone())),
        reports,
        transport: sent.clone(),
    };
    (parts, disk, sent)
}

fn bench(options: Options) -> Bench {
    run(parts(Vec::new(), options))
}

/// A node whose messages are sent by a separate task, once `carrier` is notified.
fn bench_with_sender_task(carrier: &Arc<Notify>, options: Options) -> Bench {
    let (mut parts, disk, mut sent) = parts(Vec::new(), options);
    sent.carrier = Some(Arc::clone(carrier));
    parts.transport = sent.clone();
    run((parts, disk, sent))
}

fn run(
    (parts, disk, sent): (
        NodeParts<Toy, RecordingTransport>,
        Manual,
        RecordingTransport,
    ),
) -> Bench {
    let completion = Box::new(parts.reports.completion());
    let node = start(parts).expect("starts");
    Bench {
        node,
        disk,
        sent,
        completion,
    }
}

/// Lets the node handle all pending inputs.
async fn settle() {
    for _ in 0..10 {
        tokio::task::yield_now().await;
    }
}

async fn receive(inbox: &Inbox<Message>, message: Message) {
    inbox
        .receive(NodeId(2), message, 10)
        .await
        .expect("the node runs");
}

#[tokio::test(start_paused = true)]
async fn a_held_message_leaves_when_its_record_is_on_disk() {
    let bench = bench(Options::default());
    receive(bench.node.inbox(), Message::Store { number: 7 }).await;
    settle().await;
    assert_eq!(bench.disk.record_count(), 1);
    assert_eq!(bench.sent.take(), vec![], "nothing is on disk yet");
    bench.completion.durable(GroupId(9), Lsn(1));
    settle().await;
    assert_eq!(bench.sent.take(), vec![], "another group's report");
    bench.completion.durable(GroupId(0), Lsn(1));
    settle().await;
    let expected = (NodeId(2), Message::Stored { number: 7 });
    assert_eq!(bench.sent.take(), vec![expected]);
}

/// Waking the node's thread takes longer than a short command. The sync duration is still reported.
#[tokio::test(start_paused = true)]
async fn a_node_that_waits_for_others_learns_of_its_own_sync_with_their_response() {
    let bench = bench(Options::default());
    let call_task = tokio::spawn(call(&bench.node, "a"));
    settle().await;
    let before = bench.node.counts();
    let sync = Duration::from_millis(5);
    tokio::time::advance(sync).await;
    bench.completion.durable(GroupId(0), Lsn(1));
    tokio::time::advance(2 * sync).await;
    settle().await;
    assert_eq!(bench.node.counts().batches, before.batches);
    let number = 1 << 48 | 1 << 32 | 1;
    receive(bench.node.inbox(), Message::Stored { number }).await;
    settle().await;
    assert!(call_task.is_finished());
    let counts = bench.node.counts().since(&before);
    let measured = Duration::from_nanos(counts.sync_ns);
    assert_eq!((counts.sync_count, measured), (1, sync));
}

#[tokio::test(start_paused = true)]
async fn a_node_is_woken_by_the_own_sync_that_completes_a_majority() {
    let bench = bench(Options::default());
    let call_task = tokio::spawn(call(&bench.node, "a"));
    settle().await;
    let number = 1 << 48 | 1 << 32 | 1;
    receive(bench.node.inbox(), Message::Stored { number }).await;
    settle().await;
    assert!(!call_task.is_finished());
    bench.completion.durable(GroupId(0), Lsn(1));
    settle().await;
    assert!(call_task.is_finished());
}

#[tokio::test(start_paused = true)]
async fn messages_are_sent_before_the_own_disk_is_woken() {
    let carrier = Arc::new(Notify::new());
    let bench = bench_with_sender_task(&carrier, Options::default());
    settle().await;
    let _reply = call(&bench.node, "a");
    carrier.notified().await;
    assert_eq!((bench.sent.take().len(), bench.disk.record_count()), (2, 0));
    settle().await;
    assert_eq!(bench.disk.record_count(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_response_is_sent_before_messages_that_are_not_urgent() {
    let carrier = Arc::new(Notify::new());
    let bench = bench_with_sender_task(&carrier, Options::default());
    let (first, _second) = (call(&bench.node, "a"), call(&bench.node, "b"));
    settle().await;
    bench.completion.durable(GroupId(0), Lsn(2));
    settle().await;
    // Consume the notification of the earlier flushes.
    carrier.notified().await;
    let call_task = tokio::spawn(first);
    // One batch gets both the response to one call and the retry timer of the other.
    let number = 1 << 48 | 1 << 32 | 1;
    receive(bench.node.inbox(), Message::Stored { number }).await;
    tokio::time::advance(Duration::from_millis(50)).await;
    carrier.notified().await;
    assert!(call_task.is_finished());
}

#[tokio::test(start_paused = true)]
async fn a_polling_node_notices_its_disk_its_timers_and_shutdown() {
    let options = Options {
        idle_poll: Duration::from_secs(3600),
        ..Options::default()
    };
    let bench = bench_with_sender_task(&Arc::default(), options);
    let reply = call(&bench.node, "a");
    settle().await;
    assert_eq!((bench.sent.take().len(), bench.disk.record_count()), (2, 1));
    receive(bench.node.inbox(), Message::Store { number: 7 }).await;
    settle().await;
    assert_eq!((bench.sent.take().len(), bench.disk.record_count()), (0, 2));
    bench.completion.durable(GroupId(0), Lsn(2));
    settle().await;
    assert_eq!(
        bench.sent.take().len(),
        1,
        "the response that waited for the disk"
    );
    tokio::time::advance(Duration::from_millis(50)).await;
    settle().await;
    assert_eq!(bench.sent.take().len(), 2, "asks again");
    let number = 1 << 48 | 1 << 32 | 1;
    receive(bench.node.inbox(), Message::Stored { number }).await;
    reply.await;
    bench.node.shutdown().await.expect("stops in order");
}

#[tokio::test(start_paused = true)]
async fn calls_of_several_clients_wait_for_each_other_and_those_of_one_alone_do_not() {
    let bench = bench(Options::default());
    bench.node.set_commit_delay(Duration::from_millis(5));
    let mut open = Vec::new();
    let mut call = async |client| {
        let handle = bench.node.handle();
        open.push(handle.call(ClientId(client), Sequence(0), body("a")));
        settle().await;
    };
    call(1).await;
    call(1).await;
    assert_eq!(bench.disk.batches(), 2, "alone");
    call(2).await;
    call(3).await;
    tokio::time::advance(Duration::from_millis(4)).await;
    call(3).await;
    assert_eq!(bench.disk.batches(), 2, "they wait");
    tokio::time::advance(Duration::from_millis(2)).await;
    settle().await;
    assert_eq!(bench.disk.batches(), 3, "one write for all three");
    call(2).await;
    assert_eq!(bench.disk.batches(), 3);
    bench.node.set_commit_delay(Duration::ZERO);
    settle().await;
    assert_eq!(bench.disk.batches(), 4, "no caller is waiting");
    call(1).await;
    assert_eq!((bench.disk.batches(), bench.disk.record_count()), (5, 7));
}

/// Found by whole-node seeds: the pump spun until the disk had caught up.
#[tokio::test(start_paused = true)]
async fn a_commit_delay_that_ends_under_backpressure_does_not_keep_the_node_busy() {
    let bench = bench(Options::default());
    bench.node.set_commit_delay(Duration::from_millis(5));
    let handle = bench.node.handle();
    let _first = handle.call(ClientId(1), Sequence(0), body("a"));
    settle().await;
    bench.disk.set_backlog(Options::default().disk_backlog + 1);
    let _second = handle.call(ClientId(2), Sequence(0), body("b"));
    tokio::time::advance(Duration::from_millis(6)).await;
    settle().await;
    let batches = bench.node.counts().batches;
    settle().await;
    assert_eq!(bench.node.counts().batches, batches, "the node sleeps");
    assert_eq!(bench.disk.record_count(), 1);
    bench.disk.set_backlog(0);
    bench.completion.durable(GroupId(0), Lsn(1));
    settle().await;
    assert_eq!(bench.disk.record_count(), 2);
}

#[tokio::test(start_paused = true)]
async fn operators_see_how_long_the_disk_hangs_and_how_many_calls_the_service_rejects() {
    let bench = bench(Options::default());
    let _open = call(&bench.node, "a");
    settle().await;
    for _ in 0..30 {
        tokio::time::advance(Duration::from_millis(100)).await;
        settle().await;
    }
    let waiting = || Duration::from_nanos(bench.node.watch().counts().disk_waiting_ns);
    assert!(waiting() >= Duration::from_secs(2), "{:?}", waiting());
    bench.completion.durable(GroupId(0), Lsn(1));
    tokio::time::advance(Duration::from_secs(1)).await;
    settle().await;
    assert_eq!(waiting(), Duration::ZERO);
    let rejected = call(&bench.node, "busy").await;
    assert_eq!(rejected, Answer::Refused(Refusal::Busy));
    assert_eq!(bench.node.watch().counts().refused_busy, 1);
}

#[tokio::test(start_paused = true)]
async fn a_failed_disk_stops_the_node_and_nothing_more_leaves() {
    let mut bench = bench(Options::default());
    receive(bench.node.inbox(), Message::Store { number: 7 }).await;
    let open = call(&bench.node, "open");
    settle().await;
    assert_eq!(
        bench.sent.take().len(),
        2,
        "messages that need no sync were sent"
    );
    let failure = DiskFailure::Broken {
        operation: "fdatasync",
        file: "segment".into(),
        reason: "input/output error".into(),
    };
    bench.completion.failed(failure.clone());
    bench.completion.durable(GroupId(0), Lsn(2));
    let error = bench.node.wait().await.expect_err("must not go on");
    assert_eq!(error.to_string(), failure.to_string());
    assert_eq!(bench.sent.take(), vec![]);
    assert_eq!(open.await, Answer::Unknown);
    let late_delivery = bench
        .node
        .inbox()
        .receive(NodeId(2), Message::Stored { number: 1 }, 1);
    assert!(late_delivery.await.is_err());
    let second_error = bench.node.shutdown().await.expect_err("it had failed");
    assert_eq!(second_error.to_string(), failure.to_string());
}

#[tokio::test(start_paused = true)]
async fn a_full_disk_rejects_calls_until_there_is_room() {
    let bench = bench(Options::default());
    // Let the node go idle, so that only the disk's report can wake it.
    tokio::time::sleep(Duration::from_secs(1)).await;
    bench.completion.full(true);
    settle().await;
    assert!(bench.node.status().disk_full);
    let rejected = call(&bench.node, "a").await;
    assert_eq!(rejected, Answer::Refused(Refusal::DiskFull));
    bench.completion.full(false);
    let reply = call(&bench.node, "a");
    settle().await;
    bench.completion.durable(GroupId(0), Lsn(1));
    settle().await;
    receive(
        bench.node.inbox(),
        Message::Stored {
            number: 1 << 48 | 1 << 32 | 1,
        },
    )
    .await;
    assert_eq!(reply.await, Answer::Done(body("a")));
}

/// Otherwise no other node could take over, and the group would wait for space on this disk.
#[tokio::test(start_paused = true)]
async fn a_full_disk_stops_neither_reads_nor_a_transfer_of_leadership() {
    for options in [Options::default(), separate_task_options()] {
        let bench = bench(options);
        // A large backlog of unwritten records.
        bench.disk.set_backlog(1 << 40);
        bench.completion.full(true);
        let read = call(&bench.node, "busy").await;
        assert_eq!(read, Answer::Refused(Refusal::Busy), "by the service");
        let manage = async |request| bench.node.handle().manage(request).await;
        let transfer = manage(Manage::Transfer(None)).await;
        assert_eq!(transfer, Answer::Refused(Refusal::Unmanaged));
        let change = manage(Manage::Change(Vec::new())).await;
        assert_eq!(change, Answer::Refused(Refusal::DiskFull));
    }
}

/// Otherwise an overloaded leader could not transfer leadership to a stronger machine, or before it
/// stops.
#[tokio::test(start_paused = true)]
async fn an_operators_request_passes_where_calls_are_rejected_as_busy() {
    for options in [Options::default(), separate_task_options()] {
        let bench = bench(Options {
            calls_queued: 1,
            calls_open: 1,
            ..options
        });
        let transfer = || bench.node.handle().manage(Manage::Transfer(None));
        // Nothing runs before the first await: the queue is full.
        let (_open, first) = (call(&bench.node, "a"), transfer());
        assert_eq!(first.await, Answer::Refused(Refusal::Unmanaged));
        let second = call(&bench.node, "b").await;
        assert_eq!(second, Answer::Refused(Refusal::Busy), "one is open");
        assert_eq!(transfer().await, Answer::Refused(Refusal::Unmanaged));
    }
}

/// An operator's request overtakes most queued calls.
#[tokio::test(start_paused = true)]
async fn an_operators_request_waits_for_few_calls() {
    let bench = bench(Options {
        batch: 100,
        ..Options::default()
    });
    let _open: Vec<_> = (0..1000).map(|_| call(&bench.node, "a")).collect();
    let transfer = bench.node.handle().manage(Manage::Transfer(None)).await;
    assert_eq!(transfer, Answer::Refused(Refusal::Unmanaged));
    let handled = bench.node.counts().calls;
    assert!(handled < 1000, "{handled} went before it");
}

#[tokio::test(start_paused = true)]
async fn a_node_without_a_bound_for_its_disk_takes_everything() {
    let bench = bench(Options {
        disk_backlog: usize::MAX,
        ..Options::default()
    });
    bench.disk.set_backlog(1 << 40);
    receive(bench.node.inbox(), Message::Store { number: 7 }).await;
    settle().await;
    assert_eq!(bench.disk.record_count(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_slow_disk_holds_back_the_log_but_not_urgent_messages() {
    let bench = bench(Options {
        disk_backlog: 100,
        ..Options::default()
    });
    let reply = call(&bench.node, "a");
    settle().await;
    bench.completion.durable(GroupId(0), Lsn(1));
    bench.disk.set_backlog(150);
    receive(bench.node.inbox(), Message::Store { number: 7 }).await;
    receive(
        bench.node.inbox(),
        Message::Stored {
            number: 1 << 48 | 1 << 32 | 1,
        },
    )
    .await;
    assert_eq!(
        reply.await,
        Answer::Done(body("a")),
        "control messages flow"
    );
    assert_eq!(bench.disk.record_count(), 1, "log messages wait");
    // The disk sends a report whenever it makes progress.
    bench.disk.set_backlog(0);
    bench.completion.full(false);
    settle().await;
    assert_eq!(bench.disk.record_count(), 2);
}

#[tokio::test(start_paused = true)]
async fn a_sender_waits_while_the_inbox_is_full() {
    let bench = bench(Options {
        inbox_messages: 1,
        inbox_bytes: 10,
        ..Options::default()
    });
    let sender = bench.node.inbox().clone();
    receive(&sender, Message::Store { number: 1 }).await;
    let mut second = Box::pin(receive(&sender, Message::Store { number: 2 }));
    let is_pending = core::future::poll_fn(|context| {
        core::task::Poll::Ready(second.as_mut().poll(context).is_pending())
    });
    assert!(is_pending.await, "the pump has not run yet");
    second.await;
    settle().await;
    assert_eq!(bench.disk.record_count(), 2);
}

#[tokio::test(start_paused = true)]
async fn status_is_read_while_the_disk_hangs() {
    let bench = bench(Options::default());
    for number in 0..5 {
        receive(bench.node.inbox(), Message::Store { number }).await;
    }
    tokio::time::sleep(Duration::from_millis(200)).await;
    let status = bench.node.status();
    assert_eq!(status.protocol, "5");
    assert_eq!((status.last, status.durable), (Lsn(5), Lsn::ZERO));
    assert_eq!(status.leader, Some(NodeId(1)));
}

/// On a host, each report wakes every client that uses the group.
#[tokio::test(start_paused = true)]
async fn a_leader_is_reported_when_it_changes_and_not_with_each_status() {
    let bench = bench(Options::default());
    settle().await;
    let watch = bench.node.watch();
    let mut leader_watch = watch.led();
    let expected = (crate::Epoch::ZERO, Some(NodeId(1)));
    assert_eq!(*leader_watch.borrow_and_update(), expected);
    for number in 1..=20 {
        let before = watch.status().at;
        receive(bench.node.inbox(), Message::Store { number }).await;
        tokio::time::sleep(Duration::from_millis(200)).await;
        assert!(watch.status().at > before, "a status was published");
    }
    assert_eq!(leader_watch.has_changed().ok(), Some(false));
}

fn recovered(lsn: u64, number: u64) -> Recovered {
    let mut bytes = Vec::new();
    Record::Stored { number }.encode(&mut bytes);
    Recovered {
        group: GroupId(0),
        lsn: Lsn(lsn),
        bytes: bytes.into(),
    }
}

#[tokio::test(start_paused = true)]
async fn a_restarted_node_continues_after_its_last_record() {
    let (parts, disk, _) = parts(vec![recovered(4, 1), recovered(5, 2)], Options::default());
    let completion = parts.reports.completion();
    let node = start(parts).expect("starts");
    let reply = call(&node, "a");
    settle().await;
    {
        let state = disk.0.lock().unwrap_or_else(PoisonError::into_inner);
        assert_eq!(state.0[0].first, Lsn(6));
    }
    completion.durable(GroupId(0), Lsn(6));
    settle().await;
    receive(
        node.inbox(),
        Message::Stored {
            number: 1 << 48 | 1 << 32 | 1,
        },
    )
    .await;
    assert_eq!(reply.await, Answer::Done(body("a")));
}

#[tokio::test(start_paused = true)]
async fn a_log_with_a_gap_or_of_another_protocol_is_rejected() {
    let (gap, ..) = parts(vec![recovered(4, 1), recovered(6, 2)], Options::default());
    let error = start(gap).map(drop).expect_err("a record is missing");
    assert!(error.to_string().starts_with("record 6 "), "{error}");
    let mut foreign = recovered(4, 1);
    foreign.bytes = body("not a record");
    let (foreign, ..) = parts(vec![foreign], Options::default());
    let error = start(foreign).map(drop).expect_err("not a record");
    assert!(error.to_string().starts_with("record 4 "), "{error}");
}
