package lockkeeper;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertInstanceOf;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.CyclicBarrier;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;
import org.junit.jupiter.api.Test;

class CloseTest extends ServerFixture {
    private final CompletableFuture<Void> cleanup = new CompletableFuture<>();

    /** Starts a leader whose work ends only after an interrupt and {@link #cleanup}. */
    private Task<Void> lead(Lockkeeper candidate) throws InterruptedException {
        CountDownLatch started = new CountDownLatch(1);
        Task<Void> leader = new Task<>(() -> {
            candidate.lock(name).keepRunning(lease -> {
                try {
                    started.countDown();
                    blockUntilInterrupted();
                } finally {
                    cleanup.join();
                }
            });
            return null;
        });
        started.await();
        return leader;
    }

    @Test
    void closeReleasesALockOnlyAfterItsWorkHasEnded() throws Exception {
        Task<Void> leader = lead(client);
        CompletableFuture<HeldLock> rival = enqueue(other.lock(name));
        var closed = CompletableFuture.runAsync(client::close, Background::execute);
        assertThrows(TimeoutException.class, () -> rival.get(500, TimeUnit.MILLISECONDS));
        assertFalse(closed.isDone());
        cleanup.complete(null);
        assertTrue(rival.get(10, TimeUnit.SECONDS).isHeld());
        assertInstanceOf(ClientClosedException.class, leader.failure());
        closed.get();
    }

    @Test
    void closeLeavesTheLockToExpireIfItsWorkDoesNotEnd() throws Exception {
        Lockkeeper stuck = Lockkeeper.builder().url(server.url()).ttl(Duration.ofSeconds(5))
            .connect();
        lead(stuck);
        HeldLock plain = new Task<>(() -> stuck.lock(name + "/plain").acquire()).get();
        CountDownLatch started = new CountDownLatch(1);
        Task<Void> work = new Task<>(() -> plain.call(lease -> {
            started.countDown();
            blockUntilInterrupted();
            return null;
        }));
        started.await();
        stuck.close();
        assertFalse(plain.isHeld());
        assertTrue(other.lock(name).tryAcquire().isEmpty());
        assertTrue(other.lock(plain.name()).tryAcquire().isEmpty());
        assertInstanceOf(WorkInterruptedException.class, work.failure());
        other.lock(name).acquire(PATIENT).close();
        cleanup.complete(null);
    }

    @Test
    void concurrentAndInterruptedClosesReleaseOnlyTheirOwnLocks() throws Exception {
        HeldLock busy = client.lock(name + "/busy").acquire();
        CompletableFuture<HeldLock> waiter = enqueue(client.lock(busy.name()));
        Task<Void> leader = lead(client);
        cleanup.complete(null);
        CyclicBarrier acquired = new CyclicBarrier(3);
        List<Task<Boolean>> closers = new ArrayList<>();
        for (String own : List.of(name + "/a", name + "/b")) {
            closers.add(Task.mixed(closers.size(), () -> {
                client.lock(own).acquireAsync().orTimeout(1, TimeUnit.MINUTES).get().reenter();
                acquired.await();
                Thread.currentThread().interrupt();
                client.close();
                return Thread.interrupted() && !busy.isHeld();
            }));
        }
        acquired.await();
        for (String freed : List.of(name, name + "/a", name + "/b")) {
            other.lock(freed).acquire().close();
        }
        assertInstanceOf(ClientClosedException.class, leader.failure());
        assertInstanceOf(ClientClosedException.class, waiter.handle((it, error) -> error).get());
        assertThrows(ClientClosedException.class, () -> client.lock(name).acquire());
        assertThrows(ClientClosedException.class, () -> busy.run(Lease::confirm));
        busy.confirm();
        busy.reenter().release();
        busy.release();
        for (Task<Boolean> closer : closers) {
            assertTrue(closer.get());
        }
    }

    @Test
    void closeWaitsForLocksThatItsThreadHasPassedOn() throws Exception {
        CompletableFuture<HeldLock> staged = new CompletableFuture<>();
        CompletableFuture<HeldLock> future = client.lock(name + "/staged").acquireAsync();
        future.thenAccept(staged::complete);
        future.get();
        HeldLock passed = client.lock(name + "/passed").acquire();
        new Task<>(passed::token).get();
        client.lock(name).acquire();
        Task<Void> worker = new Task<>(() -> {
            other.lock(name).acquire().close();
            staged.get().release();
            passed.release();
            return null;
        });
        client.close();
        worker.get();
    }

    @Test
    void workThatClosesItsOwnClientReleasesTheLock() throws Exception {
        HeldLock lock = client.lock(name).acquire();
        assertThrows(WorkInterruptedException.class, () -> lock.run(lease -> client.close()));
        assertTrue(other.lock(name).tryAcquire().isPresent());
    }

    @Test
    void closeRollsBackRunsWhoseWorkHasNotStarted() throws Exception {
        Set<String> unstarted = ConcurrentHashMap.newKeySet();
        for (int round = 0; round < 5; round++) {
            Lockkeeper closing = server.connect();
            CountDownLatch runs = new CountDownLatch(50);
            List<Task<Void>> callers = new ArrayList<>();
            for (int caller = 0; caller < 20; caller++) {
                String prefix = name + "/" + round + "/" + caller + "/";
                callers.add(Task.mixed(caller, () -> {
                    for (int index = 0;; index++) {
                        unstarted.add(prefix + index);
                        closing.once(prefix + index).run(Boolean.class, lease -> {
                            runs.countDown();
                            return unstarted.remove(lease.name());
                        });
                    }
                }));
            }
            runs.await();
            closing.close();
            callers.forEach(Task::failure);
        }
        for (String key : unstarted) {
            assertEquals("new", other.once(key).run(String.class, lease -> "new"));
        }
    }

    @Test
    void closeKeepsTheRecordOfAnAttemptThatTheCallerReceived() throws Exception {
        assertInstanceOf(Begun.Now.class, client.once(name).begin(String.class));
        client.close();
        assertInstanceOf(Begun.Interrupted.class, other.once(name).begin(String.class));
    }

    @Test
    void closeInterruptsPlainWorkAndKeepsItsLockDuringTheCleanup() throws Exception {
        HeldLock lock = client.lock(name).acquire();
        CompletableFuture<Void> listener = lock.lost().thenRun(lock::close);
        CountDownLatch started = new CountDownLatch(1);
        Task<Void> worker = new Task<>(() -> lock.call(lease -> {
            started.countDown();
            assertThrows(InterruptedException.class, ServerFixture::blockUntilInterrupted);
            listener.get();
            // Leaves time for an early release, without requiring a fast response.
            Thread.sleep(300);
            assertTrue(other.lock(name).tryAcquire().isEmpty(), "released during the cleanup");
            return null;
        }));
        started.await();
        client.close();
        assertInstanceOf(WorkInterruptedException.class, worker.failure());
        assertTrue(other.lock(name).tryAcquire().isPresent());
    }

    @Test
    void closeSparesPlainWorkInsideAJob() throws Exception {
        assertEquals(7, client.once(name).run(int.class, job -> {
            try (HeldLock inner = client.lock(name + "/inner").acquire()) {
                return inner.call(lease -> {
                    CompletableFuture<HeldLock> waiter = enqueue(client.lock(name));
                    Background.execute(client::close);
                    waiter.exceptionally(closed -> null).get();
                    lease.confirm();
                    return 7;
                });
            }
        }));
    }

    @Test
    void aJobThatOutlastsCloseIsRecordedUnlessItWasToldToStop() throws Exception {
        Lockkeeper slow = Lockkeeper.builder().url(server.url()).ttl(SHORT_TTL).connect();
        var unaware = (Begun.Now<Integer>) slow.once(name + "/unaware").begin(int.class);
        var aware = (Begun.Now<Integer>) slow.once(name + "/aware").begin(int.class);
        assertThrows(WorkInterruptedException.class, () -> slow.once(name).run(int.class, lease -> {
            CompletableFuture.runAsync(slow::close, Background::execute).join();
            unaware.attempt().done(7);
            assertFalse(aware.attempt().isHeld());
            assertThrows(LockLostException.class, () -> aware.attempt().done(7));
            return 7;
        }));
        assertEquals(7, other.once(name + "/unaware").run(int.class, lease -> 0));
        for (String key : List.of(name, name + "/aware")) {
            assertInstanceOf(Begun.Interrupted.class, other.once(key).begin(int.class));
        }
    }
}
