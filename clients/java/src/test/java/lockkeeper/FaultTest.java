package lockkeeper;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertInstanceOf;
import static org.junit.jupiter.api.Assertions.assertNotEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.net.InetAddress;
import java.net.ServerSocket;
import java.net.Socket;
import java.nio.charset.StandardCharsets;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.TimeUnit;
import org.junit.jupiter.api.Test;

class FaultTest extends ServerFixture {
    @Test
    void theDeadlineFiresInABlackHoleBeforeTheLockPassesOn() throws Exception {
        try (var proxy = new FaultProxy(server); var cut = proxy.client(SHORT_TTL).connect()) {
            HeldLock lock = cut.lock(name).acquire();
            BlockingQueue<LeaseState> states = new LinkedBlockingQueue<>();
            lock.onStateChange(states::add);
            CompletableFuture<Boolean> overlap =
                enqueue(other.lock(name)).thenApply(next -> lock.isHeld());
            assertTrue(lock.remaining().compareTo(SHORT_TTL) < 0 && !lock.remaining().isZero());
            proxy.blackHole();
            var error = assertThrows(WorkInterruptedException.class,
                () -> lock.run(lease -> blockUntilInterrupted()));
            assertEquals(LossReason.EXPIRED, error.reason());
            assertFalse(overlap.get());
            assertEquals(LeaseState.SUSPENDED, states.take());
            assertEquals(Duration.ZERO, lock.remaining());
            proxy.heal();
            assertNotEquals(lock.sessionId(), cut.lock(name + "/next").acquire().sessionId());
            assertEquals(LeaseState.LOST, lock.state());
        }
    }

    @Test
    void theDeadlineFiresWhileTheWriterIsBlocked() throws Exception {
        try (var proxy = new FaultProxy(server); var cut = proxy.client(SHORT_TTL)
                .connectTimeout(Duration.ofSeconds(2)).connect()) {
            HeldLock lock = cut.lock(name).acquire();
            proxy.blackHole();
            LockRequest large = cut.lock(name).purpose("x".repeat(16_000));
            for (int index = 0; index < 2_000; index++) {
                large.acquireAsync();
            }
            assertEquals(LossReason.EXPIRED, lock.lost().get());
        }
    }

    @Test
    void aSessionStateInSeveralPartsKeepsAllHolds() throws Exception {
        try (var proxy = new FaultProxy(server); var cut = proxy.client(PATIENT).connect()) {
            List<CompletableFuture<HeldLock>> pending = new ArrayList<>();
            for (int index = 0; index < 1_500; index++) {
                pending.add(cut.lock(name + "/" + "x".repeat(900) + index).acquireAsync());
            }
            List<HeldLock> locks = pending.stream().map(CompletableFuture::join).toList();
            proxy.cut();
            locks.get(0).confirm();
            assertTrue(locks.stream().allMatch(HeldLock::isHeld));
        }
    }

    @Test
    void aWaiterQueuesAgainAfterItsSessionExpires() throws Exception {
        try (var proxy = new FaultProxy(server); var cut = proxy.client(SHORT_TTL).connect()) {
            HeldLock blocker = client.lock(name).acquire();
            HeldLock witness = cut.lock(name + "/witness").acquire();
            CompletableFuture<HeldLock> waiter = enqueue(cut.lock(name));
            proxy.blackHole();
            witness.lost().get();
            proxy.cut();
            blocker.release();
            assertNotEquals(witness.sessionId(), waiter.get().sessionId());
        }
    }

    @Test
    void aNestedAcquireFailsIfTheOuterLockIsLostDuringTheWait() throws Exception {
        SkewedTime time = new SkewedTime(true);
        try (var paused = Lockkeeper.builder().url(server.url()).timeSource(time).connect();
             HeldLock outer = paused.lock(name + "/outer").acquire()) {
            other.lock(name).acquire();
            LockRequest inner = paused.lock(name).onWait(queued -> {
                if (outer.isHeld()) {
                    time.suspend(Duration.ofHours(1));
                }
            });
            assertThrows(LockLostException.class, () -> inner.acquire(PATIENT));
        }
    }

    @Test
    void aSilentServerIsReplacedBeforeTheDeadline() throws Exception {
        try (var first = new FaultProxy(server); var second = new FaultProxy(server);
             var moving = Lockkeeper.builder().ttl(Duration.ofSeconds(6))
                 .url("lockkeeper://" + first.address() + "," + second.address()).connect()) {
            HeldLock lock = moving.lock(name).acquire();
            first.blackHole();
            lock.confirm();
            assertEquals(lock.sessionId(), moving.lock(name + "/next").acquire().sessionId());
        }
    }

    @Test
    void requestsWithLostRepliesAreExecutedOnce() throws Exception {
        try (var proxy = new FaultProxy(server); var cut = proxy.client(PATIENT).connect()) {
            cut.lock(name + "/open").acquire();
            proxy.holdReplies();
            CompletableFuture<HeldLock> pending = cut.lock(name).acquireAsync();
            TestServer.await(() -> server.cli("ls").contains(name + " "));
            proxy.cut();
            HeldLock lock = pending.get();
            proxy.holdReplies();
            CompletableFuture<Void> released = lock.releaseAsync();
            HeldLock next = other.lock(name).acquire();
            proxy.cut();
            released.get();
            next.confirm();
            next.release();
            assertTrue(other.lock(name).tryAcquire().isPresent());
        }
    }

    @Test
    void resumingRecoversGrantsRevocationsAndLosses() throws Exception {
        try (var proxy = new FaultProxy(server); var cut = proxy.client(PATIENT).connect()) {
            HeldLock blocker = client.lock(name).acquire();
            HeldLock forced = cut.lock(name + "/forced").acquire();
            HeldLock revoked = cut.lock(name + "/revoked").acquire();
            CompletableFuture<HeldLock> waiter = enqueue(cut.lock(name));
            proxy.holdReplies();
            blocker.release();
            server.forceRelease(forced);
            Task<Void> operator = new Task<>(() -> {
                server.revoke(revoked);
                return null;
            });
            TestServer.await(() -> server.cli("-o", "json", "who", revoked.name())
                .replace(" ", "").contains("revoked\":true"));
            proxy.cut();
            assertTrue(waiter.get().isHeld());
            assertEquals(LossReason.FORCED, forced.lost().get());
            revoked.revoked().get();
            revoked.release();
            operator.get();
        }
    }

    @Test
    void aCancellationDuringAnOutageReleasesAnUnseenGrant() throws Exception {
        try (var proxy = new FaultProxy(server); var cut = proxy.client(PATIENT).connect()) {
            HeldLock blocker = client.lock(name).acquire();
            HeldLock witness = cut.lock(name + "/witness").acquire();
            CompletableFuture<HeldLock> waiter = enqueue(cut.lock(name));
            proxy.blackHole();
            blocker.release();
            assertTrue(waiter.cancel(false));
            proxy.cut();
            assertTrue(other.lock(name).acquire().isHeld());
            witness.confirm();
        }
    }

    @Test
    void locksAndWaitersSurviveAServerRestart() throws Exception {
        HeldLock lock = client.lock(name).acquire();
        CompletableFuture<HeldLock> waiter = enqueue(other.lock(name));
        server.restart();
        lock.release();
        assertTrue(waiter.get().token() > lock.token());
    }

    @Test
    void aQueryIsSentAgainAfterATemporaryError() throws Exception {
        try (var proxy = new FaultProxy(server); var cut = proxy.client(PATIENT).connect()) {
            HeldLock lock = cut.lock(name).acquire();
            lock.confirm();
            proxy.holdReplies();
            Task<Void> query = new Task<>(() -> {
                lock.confirm();
                return null;
            });
            TestServer.await(() -> proxy.heldReplies() > 0);
            // A stopping server sends Unavailable. The query has one of the IDs after OpenSession.
            byte[] body = new ProtoWriter().message(15, new ProtoWriter()).toBytes();
            ProtoWriter replies = new ProtoWriter();
            for (int offset = 2; offset < 10; offset++) {
                replies.frame(Long.MIN_VALUE + offset, 0, body);
            }
            proxy.injectReply(replies.toBytes());
            proxy.heal();
            query.get();
            lock.release();
        }
    }

    @Test
    void aBurstOfLargeReplaysOnASlowLinkKeepsTheSession() throws Exception {
        String result = "x".repeat(30_000);
        for (int index = 0; index < 100; index++) {
            other.once(name + "/" + index).run(String.class, lease -> result);
        }
        try (var proxy = new FaultProxy(server);
             var slow = proxy.client(Duration.ofSeconds(2)).connect()) {
            HeldLock witness = slow.lock(name).acquire();
            proxy.slowReplies(Duration.ZERO, 500_000);
            List<Task<String>> callers = new ArrayList<>();
            for (int index = 0; index < 100; index++) {
                OnceRequest request = slow.once(name + "/" + index);
                callers.add(Task.mixed(index, () -> request.run(String.class, lease -> "again")));
            }
            for (Task<String> caller : callers) {
                assertEquals(result, caller.get());
            }
            assertTrue(witness.isHeld());
        }
    }

    @Test
    void aSystemSuspendPastTheTtlLosesTheLockAtOnce() throws Exception {
        for (boolean hasUptime : new boolean[] {true, false}) {
            SkewedTime time = new SkewedTime(hasUptime);
            try (var laptop = Lockkeeper.builder().url(server.url()).timeSource(time).connect()) {
                HeldLock checked = laptop.lock(name + "/checked/" + hasUptime).acquire();
                time.suspend(Duration.ofHours(1));
                assertFalse(checked.isHeld());
                HeldLock working = laptop.lock(name + "/working/" + hasUptime).acquire();
                assertThrows(WorkInterruptedException.class, () -> working.run(lease -> {
                    time.suspend(Duration.ofHours(1));
                    blockUntilInterrupted();
                }));
            }
        }
    }

    @Test
    void aLateConfirmationDoesNotReviveALostSession() throws Exception {
        SkewedTime time = new SkewedTime(true);
        try (var proxy = new FaultProxy(server);
             var cut = proxy.client(PATIENT).timeSource(time).connect()) {
            HeldLock lock = cut.lock(name).acquire();
            proxy.holdReplies();
            time.suspend(Duration.ofSeconds(22));
            TestServer.await(() -> proxy.heldReplies() > 0);
            time.suspend(Duration.ofSeconds(9));
            proxy.heal();
            assertEquals(LossReason.EXPIRED, lock.lost().get());
        }
    }

    @Test
    void aWallClockJumpSuspendsTheLockUntilOneConfirmation() throws Exception {
        SkewedTime time = new SkewedTime(true);
        try (var jumping = Lockkeeper.builder().url(server.url()).timeSource(time).connect()) {
            HeldLock lock = jumping.lock(name).acquire();
            BlockingQueue<LeaseState> states = new LinkedBlockingQueue<>();
            lock.onStateChange(states::add);
            time.stepWallClock(Duration.ofHours(1));
            assertEquals(LeaseState.HELD, lock.call(Lease::state));
            assertEquals(List.of(LeaseState.SUSPENDED, LeaseState.HELD),
                List.of(states.take(), states.take()));
        }
    }

    @Test
    void callsAndCloseAreBoundedDuringAnOutage() throws Exception {
        try (var proxy = new FaultProxy(server);
             var cut = proxy.client(PATIENT).connectTimeout(Duration.ofSeconds(2)).connect()) {
            HeldLock lock = cut.lock(name).acquire();
            proxy.blackHole();
            assertTrue(assertThrows(UnknownOutcomeException.class, lock::release)
                .isOutcomeUnknown());
            assertEquals("LK-UNREACHABLE", assertThrows(UnavailableException.class,
                () -> cut.lock(name).acquire(Duration.ofMillis(100))).code());
            long start = System.nanoTime();
            Lockkeeper closing = cut;
            closing.close();
            assertTrue(System.nanoTime() - start < TimeUnit.SECONDS.toNanos(8));
        }
    }

    @Test
    void anExplicitConnectTimeoutEndsAnUnlimitedAcquire() throws Exception {
        try (var doomed = new TestServer(); var cut = Lockkeeper.builder().url(doomed.url())
                .connectTimeout(Duration.ofSeconds(1)).connect()) {
            doomed.kill();
            assertThrows(UnavailableException.class, () -> cut.lock(name).acquire());
            assertThrows(UnavailableException.class, () -> Lockkeeper.builder().url(doomed.url())
                .connectTimeout(Duration.ofMillis(100)).connect());
        }
    }

    @Test
    void aFailoverSkipsAServerOfAnotherCluster() throws Exception {
        try (var stray = new TestServer(); var alias = new FaultProxy(server)) {
            stray.kill();
            FaultProxy first = new FaultProxy(server);
            other.lock(name).acquire();
            try (var moving = Lockkeeper.builder().ttl(PATIENT).url("lockkeeper://"
                    + first.address() + "," + stray.address() + "," + alias.address()).connect()) {
                HeldLock lock = moving.lock(name + "/own").acquire();
                stray.restart();
                try (var waiting = stray.connect()) {
                    waiting.lock(name).acquire();
                }
                first.close();
                lock.confirm();
                assertTrue(moving.lock(name).tryAcquire().isEmpty());
            }
        }
    }

    @Test
    void aClientFollowsAClusterThatWasRebuiltAtTheSameAddresses() throws Exception {
        try (var rebuilt = new TestServer(); var first = new FaultProxy(server);
             var second = new FaultProxy(server);
             var moving = Lockkeeper.builder().ttl(PATIENT)
                 .url("lockkeeper://" + first.address() + "," + second.address()).connect()) {
            HeldLock lock = moving.lock(name).acquire();
            first.redirect(rebuilt);
            second.redirect(rebuilt);
            assertEquals(LossReason.SESSION_ENDED, lock.lost().get());
            assertTrue(moving.lock(name).acquire().isHeld());
        }
    }

    @Test
    void anotherProtocolIsAPermanentError() throws Exception {
        try (var listener = new ServerSocket(0, 1, InetAddress.getLoopbackAddress())) {
            Task<Lockkeeper> attempt = new Task<>(
                () -> Lockkeeper.connect("lockkeeper://127.0.0.1:" + listener.getLocalPort()));
            try (Socket socket = listener.accept()) {
                socket.getOutputStream().write("HTTP/1.1 400".getBytes(StandardCharsets.UTF_8));
                assertInstanceOf(ProtocolException.class, attempt.failure());
            }
        }
    }
}
