package lockkeeper;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertInstanceOf;
import static org.junit.jupiter.api.Assertions.assertThrows;

import java.time.Duration;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.concurrent.atomic.AtomicLong;
import java.util.function.Consumer;
import org.junit.jupiter.api.Test;

/** Makes the client's own threads fail or stall when they read the clock. */
class ThreadFaultTest extends ServerFixture {
    private final AtomicLong skewMs = new AtomicLong();

    private Lockkeeper connect(Consumer<String> onThread) throws InterruptedException {
        return Lockkeeper.builder().url(server.url()).ttl(PATIENT).timeSource(new TimeSource() {
            @Override
            public long wallMillis() {
                onThread.accept(Thread.currentThread().getName().replace("lockkeeper-", ""));
                return System.currentTimeMillis() + skewMs.get();
            }

            @Override
            public long uptimeNanos() {
                return -1;
            }
        }).connect();
    }

    @Test
    void aLockSurvivesErrorsInTheClientsThreads() throws Exception {
        Set<String> failing = ConcurrentHashMap.newKeySet();
        try (Lockkeeper holder = connect(thread -> {
            if (failing.remove(thread)) {
                throw new OutOfMemoryError("injected");
            }
        }); HeldLock lock = holder.lock(name).acquire()) {
            failing.addAll(Set.of("session", "reader", "watchdog"));
            lock.confirm();
            TestServer.await(failing::isEmpty);
            lock.confirm();
        }
    }

    @Test
    void checksReportTheDeadlineWhileTheClientsThreadsAreStalled() throws Exception {
        AtomicBoolean stalls = new AtomicBoolean();
        Set<String> stalled = ConcurrentHashMap.newKeySet();
        CompletableFuture<Void> resumed = new CompletableFuture<>();
        try (Lockkeeper holder = connect(thread -> {
            if (stalls.get() && Set.of("session", "reader", "watchdog").contains(thread)) {
                stalled.add(thread);
                resumed.join();
            }
        }); HeldLock lock = holder.lock(name).acquire()) {
            try {
                stalls.set(true);
                TestServer.await(() -> stalled.contains("session"));
                skewMs.set(PATIENT.toMillis());
                assertThrows(LockLostException.class, lock::check);
                assertEquals(LeaseState.LOST, lock.state());
                assertEquals(Duration.ZERO, lock.remaining());
            } finally {
                resumed.complete(null);
            }
        }
    }

    @Test
    void anErrorDuringAChangeEndsTheSessionWithoutReleasingItsLocks() throws Exception {
        HeldLock lock = client.lock(name).acquire();
        var error = assertThrows(WorkInterruptedException.class, () -> lock.run(lease -> {
            assertThrows(StackOverflowError.class, () -> lock.hold.session.update(() -> {
                throw new StackOverflowError();
            }));
            Thread.sleep(PATIENT.toMillis());
        }));
        assertInstanceOf(InterruptedException.class, error.getCause());
        assertThrows(LockBusyException.class, () -> client.lock(name).acquire(Duration.ZERO));
    }

    @Test
    void locksAreReleasedEvenIfTheCallersCleanupFails() throws Exception {
        Set<String> failing = ConcurrentHashMap.newKeySet();
        try (Lockkeeper holder = connect(thread -> {
            if (failing.contains(thread)) {
                throw new InternalError("injected");
            }
        })) {
            HeldLock plain = holder.lock(name + "/plain").acquire();
            try {
                assertThrows(InternalError.class, () -> holder.once(name).run(boolean.class,
                    lease -> failing.add(Thread.currentThread().getName())));
                plain.close();
            } finally {
                failing.clear();
            }
            other.lock(name).acquire(PATIENT).close();
            other.lock(plain.name()).acquire(PATIENT).close();
        }
    }

    @Test
    void aCallersStackOverflowLosesAndLeaksNoLock() throws Exception {
        HeldLock kept = client.lock(name + "/kept").acquire();
        LockRequest request = client.lock(name);
        request.acquire().close();
        acquireAtTheStackLimit(request);
        kept.confirm();
        other.lock(name).acquire(PATIENT).close();
    }

    /** Retries with one more free frame after each overflow. */
    private static void acquireAtTheStackLimit(LockRequest request) throws InterruptedException {
        try {
            acquireAtTheStackLimit(request);
        } catch (StackOverflowError full) {
            request.acquire(PATIENT).close();
        }
    }
}
