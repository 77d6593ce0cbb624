package lockkeeper;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertInstanceOf;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.net.URL;
import java.net.URLClassLoader;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.Random;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.concurrent.atomic.AtomicLong;
import java.util.concurrent.locks.LockSupport;
import org.junit.jupiter.api.Test;

class LockTest extends ServerFixture {
    private final List<Long> deployed = new ArrayList<>();

    private void deploy(long token) {
        deployed.add(token);
    }

    @Test
    void theQuickStartRunsItsWorkAndReleasesTheLock() throws InterruptedException {
        String url = server.url();
        try (var client = Lockkeeper.connect(url);
             var lock = client.lock("deploy/prod").acquire(Duration.ofSeconds(30))) {
            lock.run(lease -> deploy(lease.token())); // interrupted if the lock is lost
        }
        assertTrue(other.lock("deploy/prod").tryAcquire().orElseThrow().token() > deployed.get(0));
    }

    @Test
    void aHeldLockReportsItsHolderToOtherClients() throws Exception {
        try (var holder = Lockkeeper.builder().url(server.url()).label("dc", "eu").connect()) {
            HeldLock lock = holder.lock(name).purpose("r\u00e9lease").acquire();
            assertTrue(other.lock(name).tryAcquire().isEmpty());
            Holder seen = assertThrows(LockBusyException.class,
                () -> other.lock(name).acquire(Duration.ZERO)).holder().orElseThrow();
            assertEquals(new Holder(lock.sessionId(), lock.token(), "r\u00e9lease",
                Owner.ofThisProcess("", Map.of("dc", "eu"))), seen);
        }
    }

    @Test
    void aTimeoutLeavesTheQueue() throws Exception {
        HeldLock lock = client.lock(name).acquire();
        other.lock(name + "/open").acquire();
        var error = assertThrows(LockTimeoutException.class,
            () -> other.lock(name).acquire(Duration.ofSeconds(1)));
        assertEquals(List.of("LK-TIMEOUT", 1, true),
            List.of(error.code(), error.position(), error.isRetryable()));
        assertInstanceOf(LockTimeoutException.class, assertThrows(ExecutionException.class,
            () -> other.lock(name).acquireAsync(Duration.ofSeconds(1)).get()).getCause());
        lock.release();
        assertTrue(client.lock(name).acquire(PATIENT).isHeld());
    }

    @Test
    void sharedHoldersAndPermitsExcludeOnlyWhatTheyShould() throws Exception {
        client.lock(name).shared().acquire();
        assertTrue(other.lock(name).shared().tryAcquire().isPresent());
        assertTrue(other.lock(name).tryAcquire().isEmpty());
        LockRequest semaphore = client.lock(name + "/permits");
        semaphore.permits(2, 3).acquire();
        assertTrue(semaphore.permits(2, 3).tryAcquire().isEmpty());
        assertTrue(semaphore.permits(1, 3).tryAcquire().isPresent());
        assertEquals("LK-MODE-CONFLICT",
            assertThrows(RefusedException.class, semaphore::acquire).code());
    }

    @Test
    void invalidRequestsFailWithoutEndingTheSession() throws Exception {
        HeldLock lock = client.lock(name).acquire();
        for (LockRequest request : List.of(client.lock("a//b"), client.lock("a").permits(0, 0))) {
            assertEquals("LK-BAD-REQUEST",
                assertThrows(RefusedException.class, request::acquire).code());
        }
        assertThrows(ConfigException.class, () -> client.lock("\ud800"));
        assertThrows(ConfigException.class, () -> client.lock("x".repeat(70_000)));
        lock.confirm();
    }

    @Test
    void aReenteredLockEndsWithItsLastHandle() throws Exception {
        HeldLock outer = client.lock(name).acquire();
        HeldLock inner = outer.reenter();
        assertEquals(outer.token(), inner.token());
        outer.release();
        assertThrows(LockLostException.class, outer::reenter);
        inner.confirm();
        assertTrue(other.lock(name).tryAcquire().isEmpty());
        inner.releaseAsync().get();
        assertTrue(other.lock(name).tryAcquire().isPresent());
    }

    @Test
    void aForcedReleaseEndsAllRemainingHandles() throws Exception {
        HeldLock outer = client.lock(name).acquire();
        HeldLock middle = outer.reenter();
        List<HeldLock> rest = List.of(middle.reenter(), middle.reenter());
        outer.release();
        middle.release();
        server.forceRelease(outer);
        for (HeldLock handle : rest) {
            assertEquals(LossReason.FORCED, handle.lost().get());
            assertThrows(LockLostException.class, handle::release);
            assertThrows(LockLostException.class, handle::release, "a repeated release");
        }
    }

    @Test
    void anInterruptCancelsTheWaitAndKeepsTheSession() throws Exception {
        HeldLock lock = client.lock(name).acquire();
        HeldLock unrelated = other.lock(name + "/unrelated").acquire();
        CompletableFuture<QueuePosition> queued = new CompletableFuture<>();
        Task<HeldLock> waiter = new Task<>(other.lock(name).onWait(queued::complete)::acquire);
        assertEquals(lock.token(), queued.get().holder().orElseThrow().token());
        waiter.interrupt();
        assertInstanceOf(InterruptedException.class, waiter.failure());
        lock.release();
        assertTrue(client.lock(name).acquire(PATIENT).isHeld());
        unrelated.confirm();
    }

    @Test
    void aCancellationThatRacesTheGrantNeverLeaksTheLock() throws Exception {
        Random random = new Random(5);
        for (int round = 0; round < 200; round++) {
            HeldLock lock = client.lock(name).acquire(PATIENT);
            CompletableFuture<HeldLock> future = other.lock(name).acquireAsync();
            Task<Boolean> task = Task.mixed(round, () -> {
                try (HeldLock granted = other.lock(name).acquire()) {
                    return granted.isHeld();
                } catch (InterruptedException interrupt) {
                    return true;
                }
            });
            lock.releaseAsync();
            LockSupport.parkNanos(random.nextInt(3_000_000));
            if (!future.cancel(false)) {
                future.get().releaseAsync();
            }
            task.interrupt();
            assertTrue(task.get());
        }
        assertTrue(client.lock(name).acquire(PATIENT).isHeld());
    }

    @Test
    void manyThreadsShareOneClientWithMutualExclusion() throws Exception {
        AtomicInteger inside = new AtomicInteger();
        AtomicLong lastToken = new AtomicLong();
        List<Task<Boolean>> tasks = new ArrayList<>();
        for (int index = 0; index < 1_000; index++) {
            LockRequest request = (index % 2 == 0 ? client : other).lock(name);
            tasks.add(Task.mixed(index, () -> {
                try (HeldLock lock = request.acquire()) {
                    return lock.call(lease -> {
                        boolean isAlone = inside.incrementAndGet() == 1;
                        lease.confirm();
                        inside.decrementAndGet();
                        return isAlone && lastToken.getAndSet(lease.token()) < lease.token();
                    });
                }
            }));
        }
        for (Task<Boolean> task : tasks) {
            assertTrue(task.get());
        }
    }

    @Test
    void requestsBeyondTheWindowWaitTheirTurn() throws Exception {
        List<CompletableFuture<Void>> cycles = new ArrayList<>();
        for (int index = 0; index < 9_000; index++) {
            cycles.add(client.lock(name + "/" + index).acquireAsync()
                .thenCompose(HeldLock::releaseAsync));
        }
        CompletableFuture.allOf(cycles.toArray(new CompletableFuture<?>[0])).get();
        assertTrue(other.lock(name + "/8999").tryAcquire().isPresent());
    }

    @Test
    void aRepeatedReleaseSucceedsAndLeavesTheNextHolderAlone() throws Exception {
        HeldLock first = client.lock(name).acquire();
        first.release();
        try (HeldLock next = client.lock(name).acquire()) {
            first.release();
            first.releaseAsync().get();
            next.check();
            assertTrue(other.lock(name).tryAcquire().isEmpty());
        }
    }

    @Test
    void closingTheClientReleasesLocksAndFailsWaiters() throws Exception {
        HeldLock lock = client.lock(name).acquire();
        CompletableFuture<HeldLock> waiter = enqueue(client.lock(name));
        client.close();
        assertEquals(Optional.of(LossReason.RELEASED), lock.lossReason());
        assertInstanceOf(ClientClosedException.class,
            assertThrows(ExecutionException.class, waiter::get).getCause());
        assertThrows(ClientClosedException.class, () -> client.lock(name).acquire());
        assertTrue(other.lock(name).tryAcquire().isPresent());
    }

    @Test
    void locksWorkOverAUnixSocket() throws Exception {
        try (var local = Lockkeeper.connect(server.adminUrl())) {
            HeldLock lock = local.lock(name).acquire();
            Thread.currentThread().interrupt();
            lock.close();
            assertTrue(Thread.interrupted());
            assertEquals(lock.sessionId(), local.lock(name).acquire().sessionId());
        }
    }

    @Test
    void locksWorkWithoutJacksonOnTheClassPath() throws Exception {
        URL[] path = {Lockkeeper.class.getProtectionDomain().getCodeSource().getLocation()};
        try (var loader = new URLClassLoader(path, ClassLoader.getPlatformClassLoader())) {
            Class<?> type = loader.loadClass(Lockkeeper.class.getName());
            try (var isolated = (AutoCloseable) type.getMethod("connect", String.class)
                    .invoke(null, server.url())) {
                Object request = type.getMethod("lock", String.class).invoke(isolated, name);
                request.getClass().getMethod("acquire").invoke(request);
                assertTrue(other.lock(name).tryAcquire().isEmpty());
            }
        }
    }
}
