package lockkeeper;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertInstanceOf;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.io.IOException;
import java.util.Optional;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;
import java.util.function.Consumer;
import org.junit.jupiter.api.Test;

class RunTest extends ServerFixture {
    @Test
    void aLossInterruptsTheWorkAndLeavesNoInterrupt() throws Exception {
        HeldLock lock = client.lock(name).acquire();
        var error = assertThrows(WorkInterruptedException.class, () -> lock.run(lease -> {
            forceInBackground(lease);
            blockUntilInterrupted();
        }));
        assertEquals(LossReason.FORCED, error.reason());
        assertTrue(error.isOutcomeUnknown() && !error.isRetryable() && !error.isWorkDone());
        assertFalse(Thread.interrupted());
        assertEquals(LockLostException.class,
            assertThrows(LockLostException.class, () -> lock.run(lease -> { })).getClass());
    }

    @Test
    void workThatIgnoresTheInterruptStillFailsAndKeepsItsResult() throws Exception {
        HeldLock lock = client.lock(name).acquire();
        var error = assertThrows(WorkInterruptedException.class, () -> lock.call(lease -> {
            forceInBackground(lease);
            while (!Thread.currentThread().isInterrupted()) {
                Thread.yield();
            }
            return "receipt";
        }));
        assertEquals(Optional.of("receipt"), error.result());
        assertFalse(Thread.interrupted());
    }

    @Test
    void anOutsideInterruptSurvivesALoss() throws Exception {
        for (int round = 0; round < 500; round++) {
            HeldLock lock = client.lock(name).acquire();
            assertThrows(WorkInterruptedException.class, () -> lock.run(lease -> {
                Thread.currentThread().interrupt();
                Background.execute(lock::releaseAsync);
                while (lease.isHeld()) {
                    Thread.onSpinWait();
                }
            }));
            assertTrue(Thread.interrupted(), "round " + round);
        }
    }

    @Test
    void exceptionsOfTheWorkPassThroughWhileTheLockIsHeld() throws Exception {
        HeldLock lock = client.lock(name).acquire();
        assertThrows(IOException.class, () -> lock.run(lease -> {
            throw new IOException();
        }));
        assertThrows(InterruptedException.class, () -> lock.run(lease -> {
            Thread.currentThread().interrupt();
            blockUntilInterrupted();
        }));
        lock.confirm();
    }

    @Test
    void anInnerRunDoesNotClearTheInterruptOfAnOuterRun() throws Exception {
        HeldLock outer = client.lock(name).acquire();
        HeldLock inner = outer.reenter();
        assertThrows(WorkInterruptedException.class, () -> outer.run(first -> {
            assertThrows(WorkInterruptedException.class, () -> inner.run(second -> {
                forceInBackground(second);
                blockUntilInterrupted();
            }));
            blockUntilInterrupted();
        }));
        assertFalse(Thread.interrupted());
    }

    @Test
    void aLossThatRacesTheEndOfTheWorkLeaksNoInterrupt() throws Exception {
        for (int round = 0; round < 300; round++) {
            HeldLock lock = client.lock(name).acquire();
            assertThrows(WorkInterruptedException.class,
                () -> lock.run(lease -> lock.releaseAsync()));
            assertFalse(Thread.interrupted());
        }
    }

    @Test
    void releasingARevokedLockSavesTheOtherLocks() throws Exception {
        try (var holder = Lockkeeper.builder().url(server.url()).ttl(SHORT_TTL).connect()) {
            HeldLock kept = holder.lock(name + "/kept").acquire();
            HeldLock lock = holder.lock(name).acquire();
            CompletableFuture<Void> released = lock.revoked().thenRun(lock::close);
            server.revoke(lock);
            released.get();
            assertTrue(lock.isRevoked());
            assertThrows(TimeoutException.class,
                () -> kept.lost().get(SHORT_TTL.toMillis() + 200, TimeUnit.MILLISECONDS));
            assertFalse(kept.isRevoked());
        }
    }

    @Test
    void ignoringARevocationLosesTheLock() throws Exception {
        try (var holder = Lockkeeper.builder().url(server.url()).ttl(SHORT_TTL).connect()) {
            HeldLock lock = holder.lock(name).acquire();
            server.revoke(lock);
            other.lock(name).acquire();
            assertEquals("LK-REVOKED", assertThrows(LockLostException.class, lock::check).code());
        }
    }

    @Test
    void blockedCallbacksDelayNeitherHeartbeatsNorOtherCallbacks() throws Exception {
        CompletableFuture<Void> never = new CompletableFuture<>();
        try (var holder = Lockkeeper.builder().url(server.url()).ttl(SHORT_TTL).connect()) {
            HeldLock blocker = client.lock(name).acquire();
            HeldLock lock = holder.lock(name + "/kept").acquire();
            CountDownLatch blocked = new CountDownLatch(40);
            Consumer<Object> block = value -> {
                blocked.countDown();
                never.join();
            };
            for (int index = 0; index < 20; index++) {
                holder.lock(name).shared().onWait(block::accept).acquireAsync().thenAccept(block);
            }
            lock.confirm();
            enqueue(holder.lock(name).shared());
            blocker.release();
            blocked.await();
            assertThrows(TimeoutException.class,
                () -> lock.lost().get(SHORT_TTL.toMillis() + 200, TimeUnit.MILLISECONDS));
            server.forceRelease(lock);
            assertEquals(LossReason.FORCED, lock.lost().get());
        } finally {
            never.complete(null);
        }
    }

    @Test
    void aLeaderResignsOnRevocationAndLossAndStopsOnInterrupt() throws Exception {
        BlockingQueue<Lease> terms = new LinkedBlockingQueue<>();
        Task<Void> candidate = new Task<>(() -> {
            client.lock(name).keepRunning(lease -> {
                terms.add(lease);
                blockUntilInterrupted();
            });
            return null;
        });
        Lease first = terms.take();
        CompletableFuture<HeldLock> rival = enqueue(other.lock(name));
        server.revoke(first);
        rival.get().release();
        server.forceRelease(terms.take());
        assertTrue(terms.take().isHeld());
        candidate.interrupt();
        assertInstanceOf(InterruptedException.class, candidate.failure());
        assertTrue(other.lock(name).acquire(PATIENT).isHeld());
    }

    @Test
    void aLeaderStopsWhenItsWorkReturnsOrItsClientCloses() throws Exception {
        client.lock(name).keepRunning(Lease::confirm);
        assertThrows(ClientClosedException.class,
            () -> other.lock(name).keepRunning(lease -> other.close()));
        assertFalse(Thread.interrupted());
    }

    @Test
    void anInterruptThatTheWorkHandledDoesNotReturnAfterALoss() throws Exception {
        HeldLock lock = client.lock(name).acquire();
        assertThrows(WorkInterruptedException.class, () -> lock.run(lease -> {
            HeldLock inner = lock.reenter();
            Thread.currentThread().interrupt();
            inner.close();
            assertTrue(Thread.interrupted());
            forceInBackground(lease);
            blockUntilInterrupted();
        }));
        assertFalse(Thread.interrupted());
    }
}
