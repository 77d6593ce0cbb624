//! Guard state and lease deadlines.

use std::time::Duration;

use lockkeeper::clock::{Clock, SystemClock};
use lockkeeper::{Error, LossReason, State};
use lockkeeper_wire::native::{self, request, response};

use crate::peer::{AdjustableClock, LONG_TTL, Peer, acquire, granted, holder, soon};

/// A TTL that is long enough for a guard to survive if the machine stalls for a few seconds.
const TTL: Duration = Duration::from_secs(5);
const MARGIN: Duration = Duration::from_millis(110);

#[tokio::test]
async fn guard_without_confirmed_heartbeats_is_lost_a_safety_margin_before_lease_expiry() {
    let peer = Peer::listen().await;
    let client = Peer::client(&[&peer], Peer::builder(&[&peer]).ttl(TTL)).await;
    let pending = acquire(&client, "a");
    let mut link = peer.accept().await;
    link.confirms = false;
    link.confirm_session(native::SessionState::default()).await;
    // The earliest time at which a server may start the lease: when it reads the request that opens
    // the session.
    let server_counts_from = SystemClock.boottime();
    let (number, _) = link.acquire().await;
    link.send_granted(number, 10).await;
    let guard = granted(pending).await;
    let promised = guard.deadline_boottime_ns();
    assert!(promised <= (server_counts_from + (TTL - MARGIN)).as_nanos());

    let reason = soon("the lock is lost", guard.lost()).await;
    assert!(matches!(reason, LossReason::Expired { .. }), "{reason:?}");
    assert!(SystemClock.boottime().as_nanos() >= promised);
    assert_eq!(guard.state(), State::Lost(reason));
    assert_eq!(guard.remaining(), Duration::ZERO);
    assert!(matches!(guard.check(), Err(Error::Lost(_))));
}

#[tokio::test]
async fn heartbeat_extends_the_deadline_if_confirmed_and_suspends_the_guard_if_overdue() {
    let peer = Peer::listen().await;
    let builder = Peer::builder(&[&peer]).ttl(TTL);
    let (_client, guard, link) = holder(&[&peer], builder).await;
    let mut deadlines = guard.watch_deadline();
    let first = *deadlines.borrow_and_update();
    let confirms = link.keep_alive_while(true);
    soon("a later deadline", deadlines.wait_for(|next| *next > first)).await.unwrap();

    let mut states = guard.watch_state();
    confirms.send_replace(false);
    // The client reconnects. The new connection confirms no heartbeats until the guard is
    // suspended.
    let link = peer.accept_with_hold().await;
    let confirms = link.keep_alive_while(false);
    let suspended = |state: &State| matches!(state, State::Suspended { .. });
    soon("a suspension", states.wait_for(suspended)).await.unwrap();
    assert!(guard.remaining() > Duration::ZERO);
    // Confirm the heartbeat that the client sent on reconnecting.
    confirms.send_replace(true);
    soon("held again", states.wait_for(|state| *state == State::Held)).await.unwrap();
}

#[tokio::test]
async fn heartbeat_interval_is_capped_for_a_long_ttl() {
    let peer = Peer::listen().await;
    let builder = Peer::builder(&[&peer]).ttl(Duration::from_secs(3_600));
    let (_client, guard, link) = holder(&[&peer], builder).await;
    let mut deadlines = guard.watch_deadline();
    let first = *deadlines.borrow_and_update();
    let _alive = link.keep_alive_while(true);
    // A third of the TTL is much longer than the timeout of `soon`.
    let renewed = deadlines.wait_for(|next| *next > first + Duration::from_secs(5));
    soon("a renewal", renewed).await.unwrap();
}

#[tokio::test]
async fn lease_is_measured_from_when_the_heartbeat_was_sent() {
    const DELAY: Duration = Duration::from_millis(300);
    let peer = Peer::listen().await;
    let (_client, guard, mut link) = holder(&[&peer], Peer::builder(&[&peer]).ttl(TTL)).await;
    let mut deadlines = guard.watch_deadline();
    let before = *deadlines.borrow_and_update();
    let heartbeat = link.heartbeat().await;
    let sent_before = SystemClock.boottime();
    // Delay the confirmation. The delay must not extend the lease.
    tokio::time::sleep(DELAY).await;
    let confirmed = native::HeartbeatConfirmed::default();
    link.send(heartbeat, response::Body::HeartbeatConfirmed(confirmed)).await;
    let renewed = soon("a renewal", deadlines.wait_for(|next| *next > before)).await.unwrap();
    assert!(
        *renewed < sent_before + TTL,
        "the client's deadline is after the server's lease expiry"
    );
}

#[tokio::test]
async fn guard_is_lost_immediately_after_a_system_suspend_longer_than_the_ttl() {
    let peer = Peer::listen().await;
    let clock = AdjustableClock::new();
    let builder = Peer::builder(&[&peer]).clock(clock.clone());
    let (_client, guard, _link) = holder(&[&peer], builder).await;
    assert_eq!(guard.state(), State::Held);
    clock.advance(LONG_TTL);
    assert!(matches!(guard.state(), State::Lost(LossReason::Expired { .. })));
}

#[tokio::test]
async fn guard_is_suspended_after_a_short_pause_until_a_heartbeat_is_confirmed() {
    let peer = Peer::listen().await;
    let clock = AdjustableClock::new();
    let builder = Peer::builder(&[&peer]).clock(clock.clone());
    let (client, guard, mut link) = holder(&[&peer], builder).await;
    let mut states = guard.watch_state();
    link.confirms = false;
    // Simulate a hypervisor pause, which advances only the wall clock.
    clock.advance_wall(Duration::from_secs(5));
    assert!(matches!(guard.state(), State::Suspended { .. }));
    // Any wakeup of the session task sends a heartbeat immediately, ahead of schedule.
    let _under_way = acquire(&client, "b");
    link.confirms = true;
    link.acquire().await;
    let _alive = link.keep_alive_while(true);
    soon("held again", states.wait_for(|state| *state == State::Held)).await.unwrap();
    assert_eq!(guard.state(), State::Held);
}

#[tokio::test]
async fn revoked_holder_is_notified_and_later_expiry_is_reported_as_a_revocation() {
    let peer = Peer::listen().await;
    let builder = Peer::builder(&[&peer]).ttl(TTL);
    let (_client, guard, mut link) = holder(&[&peer], builder).await;
    link.send(0, response::Body::RevokedEvent(native::RevokedEvent { acquire: 1 })).await;
    soon("the request", guard.revoked()).await;
    assert!(guard.state().is_held());
    let _silent = link.keep_alive_while(false);
    assert_eq!(soon("the lock is lost", guard.lost()).await, LossReason::Revoked);
}

#[tokio::test]
async fn guard_confirm_queries_the_server_and_fails_if_the_lock_is_no_longer_held() {
    let peer = Peer::listen().await;
    let (_client, guard, mut link) = holder(&[&peer], Peer::builder(&[&peer])).await;
    let server = async {
        let request = link.next().await;
        assert!(matches!(request.body, Some(request::Body::Confirm(c)) if c.acquire == 1));
        link.send_granted(request.id, 10).await;
        let request = link.next().await;
        let code = native::refused::Code::NotHeld.into();
        let no = native::Refused { code, ..Default::default() };
        link.send(request.id, response::Body::Refused(no)).await;
    };
    let calls = async {
        guard.confirm().await.unwrap();
        assert!(matches!(guard.confirm().await, Err(Error::Lost(_))));
    };
    soon("both sides complete", async { tokio::join!(server, calls) }).await;
}

#[tokio::test]
async fn resumed_session_applies_grants_and_losses_missed_while_disconnected() {
    let (one, two) = (Peer::listen().await, Peer::listen().await);
    let builder = Peer::builder(&[&one, &two]);
    let (client, guard, mut link) = holder(&[&one, &two], builder).await;
    let waiting = acquire(&client, "b");
    let (number, _) = link.acquire().await;
    link.send_queued(number, 1).await;
    let kept = acquire(&client, "c");
    let (third, _) = link.acquire().await;
    link.send_granted(third, 11).await;
    let kept = granted(kept).await;
    drop(link);

    // The second server reports that `a` was revoked by force, `b` was granted, and `c` is
    // unchanged.
    let mut link = two.accept().await;
    let item = |acquire, lock: &str, token| native::HeldItem {
        acquire,
        lock: lock.into(),
        token,
        is_revoked: false,
    };
    // A long response is split into several frames.
    let resume = link.next().await;
    for (hold, more) in [(item(number, "b", 12), true), (item(third, "c", 11), false)] {
        let part = native::SessionState { holds: vec![hold], more, ..Default::default() };
        link.send(resume.id, response::Body::SessionState(part)).await;
    }
    assert_eq!(granted(waiting).await.token(), 12);
    assert_eq!(soon("the lock is lost", guard.lost()).await, LossReason::Forced);
    assert_eq!(kept.state(), State::Held);
}

#[tokio::test]
async fn session_expiry_invalidates_all_guards_and_waiters_retry_in_a_new_session() {
    let peer = Peer::listen().await;
    let (client, guard, mut link) = holder(&[&peer], Peer::builder(&[&peer])).await;
    let first = client.session().unwrap().id;
    let waiting = acquire(&client, "b");
    let (number, _) = link.acquire().await;
    link.send_queued(number, 1).await;
    let ended = native::SessionEndedEvent { reason: "expired".into() };
    link.send(0, response::Body::SessionEndedEvent(ended)).await;
    assert!(matches!(
        soon("the lock is lost", guard.lost()).await,
        LossReason::SessionEnded { .. }
    ));

    let mut link = peer.accept_session().await;
    let (number, _) = link.acquire().await;
    link.send_granted(number, 13).await;
    let guard = granted(waiting).await;
    assert_eq!(guard.state(), State::Held);
    assert_ne!(guard.session().id, first);
}

impl Peer {
    /// Accepts a connection on which the client resumes the session that [`holder`] opened.
    async fn accept_with_hold(&self) -> crate::peer::Link {
        let mut link = self.accept().await;
        let lock = "a".to_owned();
        let holds = vec![native::HeldItem { acquire: 1, lock, token: 10, is_revoked: false }];
        link.confirm_session(native::SessionState { holds, ..Default::default() }).await;
        link
    }
}

#[tokio::test]
async fn session_that_opens_late_waits_for_a_heartbeat_before_its_first_request() {
    let peer = Peer::listen().await;
    let clock = AdjustableClock::new();
    let builder = Peer::builder(&[&peer]).clock(clock.clone()).connect_timeout(2 * LONG_TTL);
    let client = Peer::client(&[&peer], builder).await;
    let pending = acquire(&client, "a");
    let mut unanswered = peer.accept().await;
    unanswered.next().await;
    clock.advance(LONG_TTL * 9 / 10);
    drop(unanswered);
    let mut link = peer.accept().await;
    link.confirm_session(native::SessionState::default()).await;
    let heartbeat = link.heartbeat().await;
    // A lease that started with the request to open the session would now have expired.
    clock.advance(LONG_TTL / 9);
    link.send(heartbeat, response::Body::HeartbeatConfirmed(native::HeartbeatConfirmed::default()))
        .await;
    let (number, _) = link.acquire().await;
    link.send_granted(number, 10).await;
    assert_eq!(granted(pending).await.state(), State::Held);
}
