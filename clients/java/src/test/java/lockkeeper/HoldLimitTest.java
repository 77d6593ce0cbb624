package lockkeeper;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.time.Duration;
import org.junit.jupiter.api.Test;

class HoldLimitTest extends ServerFixture {
    private static final Duration LIMIT = Duration.ofSeconds(1);

    @Test
    void theLockIsReleasedOnlyAfterTheInterruptedWorkHasEnded() throws Exception {
        HeldLock lock = client.lock(name).maxHold(LIMIT).acquire();
        var error = assertThrows(WorkInterruptedException.class, () -> lock.run(lease -> {
            assertThrows(InterruptedException.class, ServerFixture::blockUntilInterrupted);
            assertEquals("LK-MAX-HOLD", assertThrows(LockLostException.class, lease::check).code());
            // As a listener might.
            lock.close();
            assertThrows(LockTimeoutException.class, () -> other.lock(name).acquire(LIMIT));
        }));
        assertEquals("LK-MAX-HOLD", error.code());
        other.lock(name).acquire(PATIENT).release();
    }

    @Test
    void aHandleWithoutWorkStaysHeldUntilItIsClosed() throws Exception {
        HeldLock first = client.lock(name).maxHold(LIMIT.multipliedBy(2)).acquire();
        try (HeldLock second = first.reenter()) {
            first.close();
            second.lost().get();
            assertTrue(other.lock(name).tryAcquire().isEmpty());
        }
        other.lock(name).acquire(PATIENT).release();
    }

    @Test
    void aJobThatPassesItsLimitIsInterrupted() {
        assertThrows(WorkInterruptedException.class,
            () -> client.once(name).maxHold(LIMIT).run(lease -> blockUntilInterrupted()));
        assertThrows(OnceInterruptedException.class, () -> other.once(name).run(lease -> { }));
    }
}
