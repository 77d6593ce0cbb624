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
        Lockkeeper stuck = Lockkeeper.builder().url(server.url()).ttl(PATIENT)
            .connectTimeout(Duration.ofSeconds(2)).connect();
        lead(stuck);
        stuck.close();
        assertTrue(other.lock(name).tryAcquire().isEmpty());
        cleanup.complete(null);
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
                callers.add(new Task<>(() -> {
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
}
