//! One node with a mock disk and mock peers.

use super::*;

mod service_apart;

/// A disk that syncs on the test's request.
#[derive(Clone, Default)]
struct ManualDiskHandle(Arc<Mutex<(Vec<Append>, usize)>>);

struct ManualDisk(ManualDiskHandle);

impl ManualDiskHandle {
    fn record_count(&self) -> usize {
        let state = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        state.0.iter().map(Append::count).sum()
    }

    fn batch_count(&self) -> usize {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).0.len()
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
    sender_wakeup: Option<Arc<Notify>>,
}

impl RecordingTransport {
    fn take(&self) -> Vec<(NodeId, Message)> {
        let mut messages = self.messages.lock().unwrap_or_else(PoisonError::into_inner);
        core::mem::take(&mut *messages)
    }
}

impl Transport<Message> for RecordingTransport {
    fn send(&mut self, to: NodeId, message: Message) {
        let mut sent_messages = self.messages.lock().unwrap_or_else(PoisonError::into_inner);
        sent_messages.push((to, message));
    }
    fn flush(&mut self) {
        if let Some(sender_wakeup) = &self.sender_wakeup {
            sender_wakeup.notify_one();
        }
    }
    fn is_carried(&self) -> bool {
        self.sender_wakeup.is_some()
    }
}

struct Fixture {
    node: Running<Toy>,
    disk: ManualDiskHandle,
    transport: RecordingTransport,
    completion: Box<dyn Completion>,
}

fn node_parts(
    recovered: Vec<Recovered>,
    options: Options,
) -> (NodeParts<Toy, RecordingTransport>, ManualDiskHandle, RecordingTransport) {
    let reports = Reports::new(GroupId(0));
    let (disk, transport) = (ManualDiskHandle::default(), RecordingTransport::default());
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
        transport: transport.clone(),
    };
    (parts, disk, transport)
}

fn start_fixture(options: Options) -> Fixture {
    start_from_parts(node_parts(Vec::new(), options))
}

/// A node whose messages are sent by a separate task, once `sender_wakeup` is notified.
fn start_with_sender_task(sender_wakeup: &Arc<Notify>, options: Options) -> Fixture {
    let (mut parts, disk, mut transport) = node_parts(Vec::new(), options);
    transport.sender_wakeup = Some(Arc::clone(sender_wakeup));
    parts.transport = transport.clone();
    start_from_parts((parts, disk, transport))
}

fn start_from_parts(
    (parts, disk, transport): (
        NodeParts<Toy, RecordingTransport>,
        ManualDiskHandle,
        RecordingTransport,
    ),
) -> Fixture {
    let completion = Box::new(parts.reports.completion());
    let node = start(parts).expect("starts");
    Fixture { node, disk, transport, completion }
}

/// Lets the node handle all pending inputs.
async fn run_until_idle() {
    for _ in 0..10 {
        tokio::task::yield_now().await;
    }
}

async fn receive(inbox: &Inbox<Message>, message: Message) {
    inbox.receive(NodeId(2), message, 10).await.expect("the node runs");
}

#[tokio::test(start_paused = true)]
async fn a_held_message_is_sent_when_its_record_is_durable() {
    let fixture = start_fixture(Options::default());
    receive(fixture.node.inbox(), Message::Store { number: 7 }).await;
    run_until_idle().await;
    assert_eq!(fixture.disk.record_count(), 1);
    assert_eq!(fixture.transport.take(), vec![], "nothing is on disk yet");
    fixture.completion.durable(GroupId(9), Lsn(1));
    run_until_idle().await;
    assert_eq!(fixture.transport.take(), vec![], "another group's report");
    fixture.completion.durable(GroupId(0), Lsn(1));
    run_until_idle().await;
    let expected_message = (NodeId(2), Message::Stored { number: 7 });
    assert_eq!(fixture.transport.take(), vec![expected_message]);
}

/// Waking the node's thread takes longer than a short command. The sync duration is still reported.
#[tokio::test(start_paused = true)]
async fn a_node_that_waits_for_others_learns_of_its_own_sync_with_their_response() {
    let fixture = start_fixture(Options::default());
    let call_task = tokio::spawn(call(&fixture.node, "a"));
    run_until_idle().await;
    let counts_before = fixture.node.counts();
    let sync_duration = Duration::from_millis(5);
    tokio::time::advance(sync_duration).await;
    fixture.completion.durable(GroupId(0), Lsn(1));
    tokio::time::advance(2 * sync_duration).await;
    run_until_idle().await;
    assert_eq!(fixture.node.counts().batches, counts_before.batches);
    let message_id = 1 << 48 | 1 << 32 | 1;
    receive(fixture.node.inbox(), Message::Stored { number: message_id }).await;
    run_until_idle().await;
    assert!(call_task.is_finished());
    let counts = fixture.node.counts().since(&counts_before);
    let measured_duration = Duration::from_nanos(counts.sync_ns);
    assert_eq!((counts.sync_count, measured_duration), (1, sync_duration));
}

#[tokio::test(start_paused = true)]
async fn a_node_is_woken_by_the_local_sync_that_completes_a_majority() {
    let fixture = start_fixture(Options::default());
    let call_task = tokio::spawn(call(&fixture.node, "a"));
    run_until_idle().await;
    let message_id = 1 << 48 | 1 << 32 | 1;
    receive(fixture.node.inbox(), Message::Stored { number: message_id }).await;
    run_until_idle().await;
    assert!(!call_task.is_finished());
    fixture.completion.durable(GroupId(0), Lsn(1));
    run_until_idle().await;
    assert!(call_task.is_finished());
}

#[tokio::test(start_paused = true)]
async fn messages_are_sent_before_the_local_disk_is_woken() {
    let sender_wakeup = Arc::new(Notify::new());
    let fixture = start_with_sender_task(&sender_wakeup, Options::default());
    run_until_idle().await;
    let _reply = call(&fixture.node, "a");
    sender_wakeup.notified().await;
    assert_eq!((fixture.transport.take().len(), fixture.disk.record_count()), (2, 0));
    run_until_idle().await;
    assert_eq!(fixture.disk.record_count(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_response_is_sent_before_messages_that_are_not_urgent() {
    let sender_wakeup = Arc::new(Notify::new());
    let fixture = start_with_sender_task(&sender_wakeup, Options::default());
    let (first_reply, _second_reply) = (call(&fixture.node, "a"), call(&fixture.node, "b"));
    run_until_idle().await;
    fixture.completion.durable(GroupId(0), Lsn(2));
    run_until_idle().await;
    // Consume the notification of the earlier flushes.
    sender_wakeup.notified().await;
    let call_task = tokio::spawn(first_reply);
    // One batch gets both the response to one call and the retry timer of the other.
    let message_id = 1 << 48 | 1 << 32 | 1;
    receive(fixture.node.inbox(), Message::Stored { number: message_id }).await;
    tokio::time::advance(Duration::from_millis(50)).await;
    sender_wakeup.notified().await;
    assert!(call_task.is_finished());
}

#[tokio::test(start_paused = true)]
async fn a_polling_node_notices_its_disk_its_timers_and_shutdown() {
    let options = Options { idle_poll: Duration::from_secs(3600), ..Options::default() };
    let fixture = start_with_sender_task(&Arc::default(), options);
    let reply = call(&fixture.node, "a");
    run_until_idle().await;
    assert_eq!((fixture.transport.take().len(), fixture.disk.record_count()), (2, 1));
    receive(fixture.node.inbox(), Message::Store { number: 7 }).await;
    run_until_idle().await;
    assert_eq!((fixture.transport.take().len(), fixture.disk.record_count()), (0, 2));
    fixture.completion.durable(GroupId(0), Lsn(2));
    run_until_idle().await;
    assert_eq!(fixture.transport.take().len(), 1, "the response that waited for the disk");
    tokio::time::advance(Duration::from_millis(50)).await;
    run_until_idle().await;
    assert_eq!(fixture.transport.take().len(), 2, "asks again");
    let message_id = 1 << 48 | 1 << 32 | 1;
    receive(fixture.node.inbox(), Message::Stored { number: message_id }).await;
    reply.await;
    fixture.node.shutdown().await.expect("stops in order");
}

#[tokio::test(start_paused = true)]
async fn the_commit_delay_batches_several_clients_but_never_delays_a_single_client() {
    let fixture = start_fixture(Options::default());
    fixture.node.set_commit_delay(Duration::from_millis(5));
    let mut open_calls = Vec::new();
    let mut call = async |client| {
        let handle = fixture.node.handle();
        open_calls.push(handle.call(ClientId(client), Sequence(0), body("a")));
        run_until_idle().await;
    };
    call(1).await;
    call(1).await;
    assert_eq!(fixture.disk.batch_count(), 2, "alone");
    call(2).await;
    call(3).await;
    tokio::time::advance(Duration::from_millis(4)).await;
    call(3).await;
    assert_eq!(fixture.disk.batch_count(), 2, "they wait");
    tokio::time::advance(Duration::from_millis(2)).await;
    run_until_idle().await;
    assert_eq!(fixture.disk.batch_count(), 3, "one write for all three");
    call(2).await;
    assert_eq!(fixture.disk.batch_count(), 3);
    fixture.node.set_commit_delay(Duration::ZERO);
    run_until_idle().await;
    assert_eq!(fixture.disk.batch_count(), 4, "no caller is waiting");
    call(1).await;
    assert_eq!((fixture.disk.batch_count(), fixture.disk.record_count()), (5, 7));
}

/// Found by whole-node seeds: the pump spun until the disk had caught up.
#[tokio::test(start_paused = true)]
async fn a_commit_delay_that_ends_under_backpressure_does_not_keep_the_node_busy() {
    let fixture = start_fixture(Options::default());
    fixture.node.set_commit_delay(Duration::from_millis(5));
    let handle = fixture.node.handle();
    let _first_reply = handle.call(ClientId(1), Sequence(0), body("a"));
    run_until_idle().await;
    fixture.disk.set_backlog(Options::default().disk_backlog + 1);
    let _second_reply = handle.call(ClientId(2), Sequence(0), body("b"));
    tokio::time::advance(Duration::from_millis(6)).await;
    run_until_idle().await;
    let batch_count_before = fixture.node.counts().batches;
    run_until_idle().await;
    assert_eq!(fixture.node.counts().batches, batch_count_before, "the node sleeps");
    assert_eq!(fixture.disk.record_count(), 1);
    fixture.disk.set_backlog(0);
    fixture.completion.durable(GroupId(0), Lsn(1));
    run_until_idle().await;
    assert_eq!(fixture.disk.record_count(), 2);
}

#[tokio::test(start_paused = true)]
async fn operators_see_how_long_the_disk_hangs_and_how_many_calls_the_service_rejects() {
    let fixture = start_fixture(Options::default());
    let _open_call = call(&fixture.node, "a");
    run_until_idle().await;
    for _ in 0..30 {
        tokio::time::advance(Duration::from_millis(100)).await;
        run_until_idle().await;
    }
    let disk_wait_time = || Duration::from_nanos(fixture.node.watch().counts().disk_waiting_ns);
    assert!(disk_wait_time() >= Duration::from_secs(2), "{:?}", disk_wait_time());
    fixture.completion.durable(GroupId(0), Lsn(1));
    tokio::time::advance(Duration::from_secs(1)).await;
    run_until_idle().await;
    assert_eq!(disk_wait_time(), Duration::ZERO);
    let response = call(&fixture.node, "busy").await;
    assert_eq!(response, Answer::Refused(Refusal::Busy));
    assert_eq!(fixture.node.watch().counts().refused_busy, 1);
}

#[tokio::test(start_paused = true)]
async fn a_failed_disk_stops_the_node_and_nothing_more_is_sent() {
    let mut fixture = start_fixture(Options::default());
    receive(fixture.node.inbox(), Message::Store { number: 7 }).await;
    let open_call = call(&fixture.node, "open");
    run_until_idle().await;
    assert_eq!(fixture.transport.take().len(), 2, "messages that need no sync were sent");
    let failure = DiskFailure::Broken {
        operation: "fdatasync",
        file: "segment".into(),
        reason: "input/output error".into(),
    };
    fixture.completion.failed(failure.clone());
    fixture.completion.durable(GroupId(0), Lsn(2));
    let error = fixture.node.wait().await.expect_err("must not go on");
    assert_eq!(error.to_string(), failure.to_string());
    assert_eq!(fixture.transport.take(), vec![]);
    assert_eq!(open_call.await, Answer::Unknown);
    let late_delivery = fixture.node.inbox().receive(NodeId(2), Message::Stored { number: 1 }, 1);
    assert!(late_delivery.await.is_err());
    let second_error = fixture.node.shutdown().await.expect_err("it had failed");
    assert_eq!(second_error.to_string(), failure.to_string());
}

#[tokio::test(start_paused = true)]
async fn a_full_disk_rejects_calls_until_there_is_room() {
    let fixture = start_fixture(Options::default());
    // Let the node go idle, so that only the disk's report can wake it.
    tokio::time::sleep(Duration::from_secs(1)).await;
    fixture.completion.full(true);
    run_until_idle().await;
    assert!(fixture.node.status().disk_full);
    let response = call(&fixture.node, "a").await;
    assert_eq!(response, Answer::Refused(Refusal::DiskFull));
    fixture.completion.full(false);
    let reply = call(&fixture.node, "a");
    run_until_idle().await;
    fixture.completion.durable(GroupId(0), Lsn(1));
    run_until_idle().await;
    receive(fixture.node.inbox(), Message::Stored { number: 1 << 48 | 1 << 32 | 1 }).await;
    assert_eq!(reply.await, Answer::Done(body("a")));
}

/// Otherwise no other node could take over, and the group would wait for space on this disk.
#[tokio::test(start_paused = true)]
async fn a_full_disk_stops_neither_reads_nor_a_transfer_of_leadership() {
    for options in [Options::default(), separate_task_options()] {
        let fixture = start_fixture(options);
        // A large backlog of unwritten records.
        fixture.disk.set_backlog(1 << 40);
        fixture.completion.full(true);
        let read_response = call(&fixture.node, "busy").await;
        assert_eq!(read_response, Answer::Refused(Refusal::Busy), "by the service");
        let manage = async |request| fixture.node.handle().manage(request).await;
        let transfer_response = manage(Manage::Transfer(None)).await;
        assert_eq!(transfer_response, Answer::Refused(Refusal::Unmanaged));
        let change_response = manage(Manage::Change(Vec::new())).await;
        assert_eq!(change_response, Answer::Refused(Refusal::DiskFull));
    }
}

/// Otherwise an overloaded leader could not transfer leadership to a stronger machine, or before it
/// stops.
#[tokio::test(start_paused = true)]
async fn an_operator_request_is_accepted_while_calls_are_rejected_as_busy() {
    for options in [Options::default(), separate_task_options()] {
        let fixture = start_fixture(Options { calls_queued: 1, calls_open: 1, ..options });
        let request_transfer = || fixture.node.handle().manage(Manage::Transfer(None));
        // Nothing runs before the first await: the queue is full.
        let (_open_call, transfer_reply) = (call(&fixture.node, "a"), request_transfer());
        assert_eq!(transfer_reply.await, Answer::Refused(Refusal::Unmanaged));
        let call_response = call(&fixture.node, "b").await;
        assert_eq!(call_response, Answer::Refused(Refusal::Busy), "one is open");
        assert_eq!(request_transfer().await, Answer::Refused(Refusal::Unmanaged));
    }
}

/// An operator's request overtakes most queued calls.
#[tokio::test(start_paused = true)]
async fn an_operators_request_waits_for_few_calls() {
    let fixture = start_fixture(Options { batch: 100, ..Options::default() });
    let _open_calls: Vec<_> = (0..1000).map(|_| call(&fixture.node, "a")).collect();
    let transfer_response = fixture.node.handle().manage(Manage::Transfer(None)).await;
    assert_eq!(transfer_response, Answer::Refused(Refusal::Unmanaged));
    let handled_call_count = fixture.node.counts().calls;
    assert!(handled_call_count < 1000, "{handled_call_count} went before it");
}

#[tokio::test(start_paused = true)]
async fn an_unlimited_disk_backlog_causes_no_backpressure() {
    let fixture = start_fixture(Options { disk_backlog: usize::MAX, ..Options::default() });
    fixture.disk.set_backlog(1 << 40);
    receive(fixture.node.inbox(), Message::Store { number: 7 }).await;
    run_until_idle().await;
    assert_eq!(fixture.disk.record_count(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_slow_disk_holds_back_the_log_but_not_urgent_messages() {
    let fixture = start_fixture(Options { disk_backlog: 100, ..Options::default() });
    let reply = call(&fixture.node, "a");
    run_until_idle().await;
    fixture.completion.durable(GroupId(0), Lsn(1));
    fixture.disk.set_backlog(150);
    receive(fixture.node.inbox(), Message::Store { number: 7 }).await;
    receive(fixture.node.inbox(), Message::Stored { number: 1 << 48 | 1 << 32 | 1 }).await;
    assert_eq!(reply.await, Answer::Done(body("a")), "control messages flow");
    assert_eq!(fixture.disk.record_count(), 1, "log messages wait");
    // The disk sends a report whenever it makes progress.
    fixture.disk.set_backlog(0);
    fixture.completion.full(false);
    run_until_idle().await;
    assert_eq!(fixture.disk.record_count(), 2);
}

#[tokio::test(start_paused = true)]
async fn a_sender_waits_while_the_inbox_is_full() {
    let fixture =
        start_fixture(Options { inbox_messages: 1, inbox_bytes: 10, ..Options::default() });
    let inbox = fixture.node.inbox().clone();
    receive(&inbox, Message::Store { number: 1 }).await;
    let mut second_delivery = Box::pin(receive(&inbox, Message::Store { number: 2 }));
    let is_pending = core::future::poll_fn(|context| {
        core::task::Poll::Ready(second_delivery.as_mut().poll(context).is_pending())
    });
    assert!(is_pending.await, "the pump has not run yet");
    second_delivery.await;
    run_until_idle().await;
    assert_eq!(fixture.disk.record_count(), 2);
}

#[tokio::test(start_paused = true)]
async fn status_is_read_while_the_disk_hangs() {
    let fixture = start_fixture(Options::default());
    for message_id in 0..5 {
        receive(fixture.node.inbox(), Message::Store { number: message_id }).await;
    }
    tokio::time::sleep(Duration::from_millis(200)).await;
    let status = fixture.node.status();
    assert_eq!(status.protocol, "5");
    assert_eq!((status.last, status.durable), (Lsn(5), Lsn::ZERO));
    assert_eq!(status.leader, Some(NodeId(1)));
}

/// On a host, each report wakes every client that uses the group.
#[tokio::test(start_paused = true)]
async fn a_leader_is_reported_when_it_changes_and_not_with_each_status() {
    let fixture = start_fixture(Options::default());
    run_until_idle().await;
    let watch = fixture.node.watch();
    let mut leader_watch = watch.led();
    let expected_leadership = (crate::Epoch::ZERO, Some(NodeId(1)));
    assert_eq!(*leader_watch.borrow_and_update(), expected_leadership);
    for message_id in 1..=20 {
        let previous_status_at = watch.status().at;
        receive(fixture.node.inbox(), Message::Store { number: message_id }).await;
        tokio::time::sleep(Duration::from_millis(200)).await;
        assert!(watch.status().at > previous_status_at, "a status was published");
    }
    assert_eq!(leader_watch.has_changed().ok(), Some(false));
}

fn recovered_record(lsn: u64, message_id: u64) -> Recovered {
    let mut bytes = Vec::new();
    Record::Stored { number: message_id }.encode(&mut bytes);
    Recovered { group: GroupId(0), lsn: Lsn(lsn), bytes: bytes.into() }
}

#[tokio::test(start_paused = true)]
async fn a_restarted_node_continues_after_its_last_record() {
    let (parts, disk, _) =
        node_parts(vec![recovered_record(4, 1), recovered_record(5, 2)], Options::default());
    let completion = parts.reports.completion();
    let node = start(parts).expect("starts");
    let reply = call(&node, "a");
    run_until_idle().await;
    {
        let state = disk.0.lock().unwrap_or_else(PoisonError::into_inner);
        assert_eq!(state.0[0].first, Lsn(6));
    }
    completion.durable(GroupId(0), Lsn(6));
    run_until_idle().await;
    receive(node.inbox(), Message::Stored { number: 1 << 48 | 1 << 32 | 1 }).await;
    assert_eq!(reply.await, Answer::Done(body("a")));
}

#[tokio::test(start_paused = true)]
async fn a_log_with_a_gap_or_of_another_protocol_is_rejected() {
    let (parts_with_gap, ..) =
        node_parts(vec![recovered_record(4, 1), recovered_record(6, 2)], Options::default());
    let error = start(parts_with_gap).map(drop).expect_err("a record is missing");
    assert!(error.to_string().starts_with("record 6 "), "{error}");
    let mut foreign_record = recovered_record(4, 1);
    foreign_record.bytes = body("not a record");
    let (foreign_parts, ..) = node_parts(vec![foreign_record], Options::default());
    let error = start(foreign_parts).map(drop).expect_err("not a record");
    assert!(error.to_string().starts_with("record 4 "), "{error}");
}
