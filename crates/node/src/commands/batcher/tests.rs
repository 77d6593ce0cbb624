use super::super::fair_queue::{COUNTS_MAX, SESSION_END_ITEMS_MAX, SESSION_ENDS_MAX};
use super::*;
use crate::WatchId;
use lockkeeper_core::{
    ConsulCommand, ConsulOp, ConsulVerb, EndReason, Event, NodeKind, Number, OwnerRef, Reply,
    Request, Secret, SessionId, Stamp, StateMachine, TreeOp,
};

struct NullSink;

impl Sink for NullSink {
    fn reply(&self, _: u64, _: Result<&Reply, &Unavailable>, _: &StateMachine, _: Stamp) {}
    fn event(&self, _: Option<WatchId>, _: &Event, _: &StateMachine, _: Stamp) {}
    fn confirmed(&self, _: u64) {}
    fn flush(&self) {}
    fn close(&self, _: &'static str) {}
}

#[test]
fn release_commands_are_accepted_when_the_command_queue_is_full() {
    let batcher = Batcher::new(1, 1, 4_096);
    let sink: Arc<dyn Sink> = Arc::new(NullSink);
    let session = SessionId(7);
    let owner = OwnerRef::default();
    let open = Command::OpenSession { session, secret: Secret([7; 16]), ttl_ms: 1_000, owner };
    let push = |command: &Command<'_>, frees| batcher.push(command, 1, &sink, Monotonic(0), frees);
    while push(&open, false).is_ok() {}
    let full = batcher.queued_bytes();
    assert!((4_096..4_200).contains(&full), "{full} bytes are queued");
    let release = Command::Request {
        session,
        number: Number(3),
        floor: Number(1),
        request: Request::Release { acquire: Number(2) },
    };
    push(&release, true).unwrap();
    push(&Command::EndSession { session, reason: EndReason::Closed }, true).unwrap();
    // The reserve is limited, too.
    while push(&release, true).is_ok() {}
    assert!(batcher.queued_bytes() < full + 4_096 / RESERVE_SHARE + 100);
    // All commands are accepted again once the queue has drained.
    while batcher.take(1, |_| 1, Monotonic(0)).is_some() {}
    assert!(push(&open, false).is_err(), "in-flight commands count towards the limit");
    batcher.take_in_flight();
    push(&open, false).unwrap();
}

fn sinks<const N: usize>() -> [Arc<dyn Sink>; N] {
    std::array::from_fn(|_| Arc::new(NullSink) as Arc<dyn Sink>)
}

fn ending(session: u64) -> Command<'static> {
    Command::EndSession { session: SessionId(session), reason: EndReason::Closed }
}

fn release(number: u64) -> Command<'static> {
    let request = Request::Release { acquire: Number(number) };
    Command::Request { session: SessionId(9), number: Number(number), floor: Number(1), request }
}

/// Returns a command that creates `count` quotas, each of which requires counting a subtree.
fn quotas(count: usize) -> Command<'static> {
    let op = TreeOp::Create {
        path: "/zookeeper/quota/a/zookeeper_stats",
        data: None,
        acl: Vec::new(),
        kind: NodeKind::Persistent,
        sequential: false,
    };
    let (session, ops) = (SessionId(9), vec![op; count]);
    Command::Tree { session, connection: 0, ids: Vec::new(), enforce_quota: false, ops }
}

/// Takes a batch, and returns the IDs of its commands in order.
fn take(batcher: &Batcher, items: usize) -> Vec<u64> {
    let Some(bytes) = batcher.take(1, |_| items, Monotonic(0)) else { return Vec::new() };
    let id = entry::decode(&bytes).unwrap().id;
    batcher.applied(id, Monotonic(0)).unwrap().0.iter().map(|(_, id)| id).collect()
}

#[test]
fn end_session_commands_are_spread_over_several_batches() {
    let batcher = Batcher::new(1, 1, 1 << 20);
    let [sink] = sinks();
    for session in 1..=300 {
        batcher.push(&ending(session), session, &sink, Monotonic(0), true).unwrap();
    }
    let sizes = [(); 3].map(|()| take(&batcher, 1).len());
    assert_eq!(sizes, [SESSION_ENDS_MAX, SESSION_ENDS_MAX, 300 - 2 * SESSION_ENDS_MAX]);
    // The number of freed items also limits a batch, but one session end always fits.
    for session in 1..=4 {
        batcher.push(&ending(session), session, &sink, Monotonic(0), true).unwrap();
    }
    assert_eq!(take(&batcher, SESSION_END_ITEMS_MAX / 2 - 1), [1, 2]);
    assert_eq!(take(&batcher, SESSION_END_ITEMS_MAX), [3]);
    assert_eq!(take(&batcher, SESSION_END_ITEMS_MAX), [4]);
    assert_eq!(batcher.queued_bytes(), 0);
}

#[test]
fn commands_that_end_large_sessions_alternate_with_other_commands() {
    let batcher = Batcher::new(1, 1, 1 << 20);
    let [one, busy] = sinks();
    for session in 1..=2 {
        batcher.push(&ending(session), session, &one, Monotonic(0), true).unwrap();
    }
    let submit = || batcher.push(&release(1), u64::MAX, &busy, Monotonic(0), true).unwrap();
    submit();
    assert_eq!(take(&batcher, SESSION_END_ITEMS_MAX), [u64::MAX]);
    for id in 1..=2 {
        submit();
        assert_eq!(take(&batcher, SESSION_END_ITEMS_MAX), [id], "a session end is not starved");
        assert_eq!(take(&batcher, SESSION_END_ITEMS_MAX), [u64::MAX]);
    }
}

#[test]
fn only_one_command_that_ends_a_large_session_is_in_flight_at_a_time() {
    let batcher = Batcher::new(1, 1, 1 << 20);
    let [one, other, third] = sinks();
    // The third session has few items.
    let items = |session| if session == SessionId(3) { 1 } else { SESSION_END_ITEMS_MAX };
    for (session, sink) in [(1, &one), (2, &other), (3, &third)] {
        batcher.push(&ending(session), session, sink, Monotonic(0), true).unwrap();
    }
    let send = || batcher.take(1, items, Monotonic(0));
    let finish = |bytes: &Bytes| {
        let (waiters, _) = batcher.applied(entry::decode(bytes).unwrap().id, Monotonic(0)).unwrap();
        waiters.iter().map(|(_, id)| id).collect::<Vec<_>>()
    };
    let (small, large) = (send().unwrap(), send().unwrap());
    assert_eq!(send(), None);
    assert_eq!((finish(&small), finish(&large)), (vec![3], vec![1]));
    assert_eq!(finish(&send().unwrap()), [2]);
    assert_eq!(send(), None);
    assert_eq!(batcher.queued_bytes(), 0);
}

#[test]
fn flooding_connection_does_not_delay_other_connections() {
    let batcher = Batcher::new(1, 1, 8 << 20);
    let [heavy, light] = sinks();
    for number in 0..100_000 {
        batcher.push(&release(number), number, &heavy, Monotonic(0), true).unwrap();
    }
    assert!(take(&batcher, 1).len() > 1_000, "a single connection may fill a batch");
    batcher.push(&release(1), u64::MAX, &light, Monotonic(1), true).unwrap();
    let ids = take(&batcher, 1);
    let own: Vec<_> = ids.iter().filter(|id| **id != u64::MAX).collect();
    assert_eq!(own.len() + 1, ids.len(), "the light connection is in the very next batch");
    assert!(own.is_sorted(), "the heavy connection's order is kept");
}

/// Returns a batcher in which 16 sinks have 6,000 queued commands each, and an idle sink.
fn flooded() -> (Batcher, Arc<dyn Sink>) {
    let batcher = Batcher::new(1, 1, 8 << 20);
    let (many, [light]) = (sinks::<16>(), sinks());
    for id in 0..6_000 {
        for sink in &many {
            batcher.push(&release(id), id, sink, Monotonic(0), true).unwrap();
        }
    }
    (batcher, light)
}

/// Takes batches until the in-flight limits are reached, and returns each batch's request IDs.
fn send(batcher: &Batcher, now: Monotonic) -> Vec<Vec<u64>> {
    let mut batches = Vec::new();
    while batcher.take(1, |_| 1, now).is_some() {
        let queue = batcher.queue.lock();
        batches.push(queue.in_flight.back().unwrap().waiters.iter().map(|(_, id)| id).collect());
    }
    batches
}

fn finish(batcher: &Batcher) {
    let flying = |queue: &Queue| queue.in_flight.iter().map(|batch| batch.number).collect();
    let in_flight: Vec<u64> = flying(&batcher.queue.lock());
    in_flight.into_iter().for_each(|number| drop(batcher.refused(number).unwrap()));
}

#[test]
fn in_flight_limit_is_reduced_while_a_low_rate_connection_is_active() {
    let (batcher, light) = flooded();
    let submit = |now| batcher.push(&release(1), u64::MAX, &light, now, true).unwrap();
    let sizes = |batches: &[Vec<u64>]| batches.iter().map(Vec::len).collect::<Vec<_>>();
    // Sinks with equal load don't limit each other.
    let batches = send(&batcher, Monotonic(1));
    assert!(batches.len() == 4 && batches.iter().all(|batch| batch.len() > 1_000));
    finish(&batcher);

    submit(Monotonic(2));
    let batches = send(&batcher, Monotonic(2));
    assert_eq!(sizes(&batches), [64, 64]);
    assert_eq!(batches[0][0], u64::MAX, "the light connection goes first");
    finish(&batcher);
    // The limits remain for 10 s after the light connection's last command.
    assert_eq!(sizes(&send(&batcher, Monotonic(9_000_000_000))), [64, 64]);
    finish(&batcher);
    let batches = send(&batcher, Monotonic(11_000_000_000));
    assert!(batches.len() == 4 && batches.iter().all(|batch| batch.len() > 1_000));
}

#[test]
fn connections_with_equal_load_are_not_throttled() {
    let batcher = Batcher::new(1, 1, 8 << 20);
    for sink in &sinks::<5_000>() {
        batcher.push(&release(1), 1, sink, Monotonic(0), true).unwrap();
    }
    assert!(take(&batcher, 1).len() > 1_000);
}

#[test]
fn newly_active_connections_take_at_most_half_a_batch() {
    let (batcher, light) = flooded();
    batcher.push(&release(1), u64::MAX, &light, Monotonic(0), true).unwrap();
    assert_eq!(
        take(&batcher, 1).last(),
        Some(&u64::MAX),
        "serving a light connection reduces the batch size"
    );
    for _ in 0..3 {
        let light_sinks = sinks::<100>();
        for sink in &light_sinks {
            batcher.push(&release(1), u64::MAX, sink, Monotonic(0), true).unwrap();
        }
        let ids = take(&batcher, 1);
        assert_eq!(ids.iter().filter(|id| **id == u64::MAX).count(), 32);
        assert_eq!(ids.len(), 64);
    }
}

#[test]
fn end_session_commands_do_not_delay_other_connections() {
    let batcher = Batcher::new(1, 1, 1 << 20);
    let many = sinks::<1_000>();
    let [light] = sinks();
    for (session, sink) in (0..).zip(&many) {
        batcher.push(&ending(session), session, sink, Monotonic(0), true).unwrap();
    }
    batcher.push(&release(1), u64::MAX, &light, Monotonic(1), true).unwrap();
    let ids = take(&batcher, 1);
    assert_eq!(ids.first(), Some(&u64::MAX));
    assert_eq!(ids.len(), 1 + SESSION_ENDS_MAX);
    // A full queue does not starve session ends.
    for number in 0..20_000 {
        batcher.push(&release(number), u64::MAX, &light, Monotonic(1), true).unwrap();
    }
    let ids = take(&batcher, 1);
    assert_eq!(ids.iter().filter(|id| **id != u64::MAX).count(), SESSION_ENDS_MAX);
}

#[test]
fn end_session_commands_stay_in_order_within_a_connection() {
    let batcher = Batcher::new(1, 1, 1 << 20);
    let sinks = sinks::<3>();
    for id in 0..3_000 {
        let command = match id % 7 {
            3 => ending(id),
            5 => quotas(usize::try_from(id % 6).unwrap()),
            _ => release(id),
        };
        let sink = &sinks[usize::try_from(id % 3).unwrap()];
        batcher.push(&command, id, sink, Monotonic(id), true).unwrap();
    }
    let mut all = Vec::new();
    while batcher.queued_bytes() > 0 {
        all.extend(take(&batcher, 3));
    }
    for sink in 0..3 {
        let own: Vec<_> = all.iter().filter(|id| **id % 3 == sink).collect();
        assert_eq!(own.len(), 1_000);
        assert!(own.is_sorted());
    }
}

#[test]
fn quota_commands_are_spread_over_batches() {
    let batcher = Batcher::new(1, 1, 1 << 20);
    let [counter, other, light] = sinks();
    let push = |sink, command: &Command<'_>, id| {
        batcher.push(command, id, sink, Monotonic(0), true).unwrap();
    };
    // Queue two batches' worth of quotas, a multi that exceeds the per-batch limit, and a release.
    let most = COUNTS_MAX as u64;
    (1..=2 * most).for_each(|id| push(&counter, &quotas(1), id));
    push(&counter, &quotas(4 * COUNTS_MAX), 100);
    push(&counter, &release(1), 101);
    push(&other, &quotas(1), 200);
    push(&other, &release(1), 201);
    push(&light, &release(1), 300);
    // Quota commands keep their order and do not delay other sinks. The next batch starts with
    // newly active sinks, followed by the sinks that this batch skipped.
    assert_eq!(take(&batcher, 1), [1, 2, 3, 4, 300]);
    push(&light, &release(2), 301);
    assert_eq!(take(&batcher, 1), [301, 200, 201, 5, 6, 7]);
    assert_eq!(take(&batcher, 1), [8]);
    assert_eq!(take(&batcher, 1), [100, 101]);
    assert_eq!(batcher.queued_bytes(), 0);
}

#[test]
fn consul_prefix_operations_are_spread_over_batches() {
    let batcher = Batcher::new(1, 1, 1 << 20);
    let verbs = [ConsulVerb::DeleteTree, ConsulVerb::GetTree, ConsulVerb::DeleteTree];
    for (id, verb) in (0..).zip(verbs.into_iter().chain([ConsulVerb::Delete; 2])) {
        let ops = [ConsulVerb::Set, verb].map(|verb| ConsulOp { verb, ..ConsulOp::default() });
        let command = Command::Consul(ConsulCommand::Transaction(ops.into()));
        batcher.push(&command, id, &sinks::<1>()[0], Monotonic(0), false).unwrap();
    }
    assert_eq!([(); 3].map(|()| take(&batcher, 1)), [vec![0, 3, 4], vec![1], vec![2]]);
}

#[test]
fn quota_commands_stay_ordered_and_do_not_delay_other_connections() {
    let batcher = Batcher::new(1, 1, 1 << 20);
    let many = sinks::<20>();
    let [light] = sinks();
    for (id, sink) in (0..).zip(&many) {
        batcher.push(&quotas(1), id, sink, Monotonic(0), true).unwrap();
    }
    let mut counted = Vec::new();
    while counted.len() < many.len() {
        // Keep more than one batch of commands queued.
        for number in 0..10_000 {
            batcher.push(&release(number), u64::MAX, &light, Monotonic(0), true).unwrap();
        }
        let ids = take(&batcher, 1);
        assert!(ids.contains(&u64::MAX));
        let new_ids: Vec<_> = ids.into_iter().filter(|id| *id != u64::MAX).collect();
        assert_eq!(new_ids.len(), COUNTS_MAX);
        counted.extend(new_ids);
    }
    assert!(counted.is_sorted(), "{counted:?}");
}

#[test]
fn batches_depend_only_on_the_commands_and_their_order() {
    let batches = || {
        let batcher = Batcher::new(1, 1, 1 << 20);
        let sinks = sinks::<64>();
        let mut batches = Vec::new();
        for id in 0..10_000_u64 {
            let command = match id % 11 {
                5 => ending(id),
                7 => quotas(1),
                _ => release(id),
            };
            let sink = &sinks[usize::try_from(id * id % 64).unwrap()];
            batcher.push(&command, id, sink, Monotonic(id), true).unwrap();
            if id % 1_000 == 999 {
                batches.extend(batcher.take(1, |session| session.0 as usize % 5, Monotonic(id)));
                batcher.take_in_flight();
            }
        }
        batches
    };
    assert_eq!(batches(), batches());
}

#[test]
fn only_timed_out_commands_are_removed_from_the_queue() {
    let batcher = Batcher::new(1, 1, 1 << 20);
    let [one, other] = sinks();
    for (id, sink) in [(0, &one), (1, &other), (2, &one), (3, &other)] {
        batcher.push(&release(id), id, sink, Monotonic(id * 1_000_000_000), true).unwrap();
    }
    let (unproposed, unknown) =
        batcher.take_late(Monotonic(4_000_000_000), Duration::from_millis(2_500));
    let timed_out: Vec<_> = unproposed.iter().flat_map(Waiters::iter).map(|(_, id)| id).collect();
    assert_eq!(timed_out, [0, 1]);
    assert!(unknown.is_empty());
    assert_eq!(take(&batcher, 1), [2, 3]);
    assert_eq!(batcher.queued_bytes(), 0);
}

#[test]
fn requests_wait_longer_while_the_queue_advances() {
    let at = |ms: u64| Monotonic(ms * 1_000_000);
    for (applied_ms, now_ms, expected) in
        [(5_900, 6_000, 0), (4_000, 6_000, 1), (20_900, 21_000, 1)]
    {
        let batcher = Batcher::new(1, 1, 1 << 20);
        let [sink] = sinks();
        batcher.push(&release(1), 1, &sink, at(0), true).unwrap();
        batcher.take(1, |_| 1, at(0)).unwrap();
        batcher.push(&release(2), 2, &sink, at(0), true).unwrap();
        batcher.applied(BatchId { origin: 1, incarnation: 1, number: 1 }, at(applied_ms)).unwrap();
        let (unproposed, _) = batcher.take_late(at(now_ms), Duration::from_secs(5));
        assert_eq!(unproposed.len(), expected);
    }
}

#[test]
fn timed_out_batch_frees_queue_capacity_after_a_leader_change() {
    let batcher = Batcher::new(1, 1, 1 << 20);
    let [sink] = sinks();
    let push = |id| batcher.push(&release(id), id, &sink, Monotonic(0), true).unwrap();
    push(1);
    assert!(batcher.take(1, |_| 1, Monotonic(0)).is_some());
    // The request times out under the first leader and is never sent to the second.
    let (_, unknown) = batcher.take_late(Monotonic(9_000_000_000), Duration::from_secs(1));
    assert_eq!(unknown.iter().flat_map(Waiters::iter).count(), 1);
    assert!(batcher.queued_bytes() > 0, "the batch may still be applied");
    batcher.allow_repropose(2);
    assert_eq!(batcher.queued_bytes(), 0);
}

#[test]
fn batch_size_limit_that_protects_low_rate_connections_scales_with_commit_latency() {
    let (batcher, light) = flooded();
    send(&batcher, Monotonic(0));
    finish(&batcher);
    batcher.push(&release(1), u64::MAX, &light, Monotonic(0), true).unwrap();
    let mut now = Monotonic(0);
    let mut round = |latency_ms| {
        let sizes: Vec<_> = send(&batcher, now).iter().map(Vec::len).collect();
        now = now.plus(Duration::from_millis(latency_ms));
        let id = |batch: &InFlight| entry::decode(&batch.bytes).unwrap().id;
        let ids: Vec<_> = batcher.queue.lock().in_flight.iter().map(id).collect();
        ids.into_iter().for_each(|id| drop(batcher.applied(id, now).unwrap()));
        sizes
    };
    assert_eq!(round(5), [64, 64]);
    assert_eq!(round(200), [64, 64]);
    assert_eq!(round(5), [640, 640], "the previous commit took 200 ms");
    assert_eq!(round(5), [64, 64]);
}

#[test]
fn more_batches_may_be_in_flight_if_they_are_small_and_cheap() {
    for (command, expected) in [(release(1), 16), (ending(1), 4), (quotas(1), 4)] {
        let batcher = Batcher::new(1, 1, 1 << 20);
        let sent = sinks::<32>().map(|sink| {
            batcher.push(&command, 1, &sink, Monotonic(0), true).unwrap();
            send(&batcher, Monotonic(0)).len()
        });
        assert_eq!(sent.iter().sum::<usize>(), expected, "{command:?}");
    }
}

/// Queues commands, completes a round of batches, and returns whether the next round is throttled.
fn is_throttled_after(batcher: &Batcher, sink: &Arc<dyn Sink>, commands: u64, ms: u64) -> bool {
    let now = Monotonic(ms * 1_000_000);
    let others = sinks::<4>();
    let round = |commands| {
        (0..commands).for_each(|id| batcher.push(&release(id), id, sink, now, true).unwrap());
        for other in others.iter().cycle().take(400) {
            batcher.push(&release(1), 1, other, now, true).unwrap();
        }
        let sent = send(batcher, now).concat().len();
        finish(batcher);
        batcher.take_queued();
        sent
    };
    round(commands);
    round(0) < 400
}

#[test]
fn heavy_connection_that_briefly_has_few_commands_does_not_throttle_the_node() {
    let (batcher, [sink, other]) = (Batcher::new(1, 1, 1 << 20), sinks());
    assert!(is_throttled_after(&batcher, &sink, 1, 0), "a new connection may be light");
    assert!(!is_throttled_after(&batcher, &sink, 100, 1), "it has turned out to be heavy");
    assert!(!is_throttled_after(&batcher, &sink, 1, 2));
    assert!(is_throttled_after(&batcher, &sink, 1, 2_000), "it has become light");
    assert!(is_throttled_after(&batcher, &other, 1, 2_001));
    assert!(is_throttled_after(&batcher, &sink, 100, 2_002), "the other one is still light");
}

#[test]
fn batches_keep_their_order_across_a_leader_change() {
    let (batcher, [sink]) = (Batcher::new(1, 1, 1 << 20), sinks());
    let push = |id| batcher.push(&release(id), id, &sink, Monotonic(0), true).unwrap();
    let send = |term| {
        let batches = std::iter::from_fn(|| batcher.take(term, |_| 1, Monotonic(0)));
        batches.map(|bytes| entry::decode(&bytes).unwrap().id.number).collect::<Vec<_>>()
    };
    push(1);
    assert_eq!(send(1), [1]);
    push(2);
    assert!(send(2).is_empty(), "the first batch may still be committed");
    batcher.allow_repropose(2);
    assert!(send(1).is_empty(), "the connection to the old leader may still be open");
    assert_eq!(send(2), [1, 2]);
}
