package lockkeeper;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;

import java.time.Duration;
import java.util.concurrent.TimeUnit;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;

/** Requests by a thread that has lost an open lock with its session. */
class NestedLockTest extends ServerFixture {
    private final SkewedTime time = new SkewedTime(true);

    @BeforeEach
    void useSkewedTime() throws InterruptedException {
        client.close();
        client = Lockkeeper.builder().url(server.url()).ttl(PATIENT).timeSource(time).connect();
    }

    private void expire() {
        time.suspend(Duration.ofHours(1));
    }

    @Test
    void nestedWorkDoesNotStartAfterAnUnnoticedLoss() throws Exception {
        client.lock(name + "/a").acquire();
        expire();
        assertThrows(LockLostException.class, () -> client.lock(name).acquire());
        client.lock(name + "/b").acquireAsync().orTimeout(1, TimeUnit.MINUTES).join();
        expire();
        assertThrows(LockLostException.class, () -> client.once(name).run(int.class, it -> 1));
        assertEquals(2, other.once(name).run(int.class, it -> 2));
    }

    @Test
    void aLoopReacquiresWithoutClosingItsLostLocks() throws Exception {
        client.lock(name).shared().acquire();
        expire();
        HeldLock second = client.lock(name).shared().acquire();
        expire();
        assertThrows(LockLostException.class, second::check);
        client.lock(name + "/next").acquire().release();
    }

    @Test
    void aDispatcherQueuesAgain() throws Exception {
        HeldLock running = client.lock(name + "/running").acquire();
        client.lock(name + "/backlog").acquire();
        new Task<>(() -> running.call(Lease::name)).get();
        HeldLock blocker = other.lock(name).acquire();
        client.lock(name).shared().onWait(queued -> {
            if (running.isHeld()) {
                expire();
                running.close();
            } else {
                blocker.close();
            }
        }).acquire().release();
    }
}
