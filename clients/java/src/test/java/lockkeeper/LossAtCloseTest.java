package lockkeeper;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.time.Duration;
import java.util.concurrent.atomic.AtomicInteger;
import org.junit.jupiter.api.Test;

/** Ending a hold reports a loss that the application has not seen. */
class LossAtCloseTest extends ServerFixture {
    @Test
    void onlyTheFirstCloseThrows() throws Exception {
        HeldLock lock = lostLock();
        assertEquals(LossReason.FORCED,
            assertThrows(LockLostException.class, lock::close).reason());
        lock.close();
    }

    @Test
    void aLossThatTheClosingThreadHasSeenIsNotReportedAgain() throws Exception {
        try (HeldLock lock = lostLock()) {
            assertFalse(lock.isHeld());
        }
        try (HeldLock lock = lostLock()) {
            assertThrows(LockLostException.class, lock::release);
        }
        HeldLock handedOver = lostLock();
        new Task<>(() -> {
            try (handedOver) {
                return assertThrows(LockLostException.class, handedOver::check);
            }
        }).get();
    }

    @Test
    void aMonitoringThreadDoesNotHideTheLoss() throws Exception {
        HeldLock lock = lostLock();
        assertFalse(new Task<>(lock::isHeld).get());
        assertThrows(LockLostException.class, lock::close);
    }

    @Test
    void aPassedHoldLimitIsReported() throws Exception {
        HeldLock lock = client.lock(name).maxHold(Duration.ofMillis(200)).acquire();
        TestServer.await(() -> lock.hold.session.loss(lock.hold) != null);
        assertEquals("LK-MAX-HOLD", assertThrows(LockLostException.class, lock::close).code());
    }

    @Test
    void aLossThatOnlyTheReleaseFindsIsReported() throws Exception {
        try (var proxy = new FaultProxy(server); var cut = proxy.client(PATIENT).connect()) {
            HeldLock lock = cut.lock(name).acquire();
            loseUnnoticed(proxy, lock);
            assertThrows(LockLostException.class, lock::close);

            DistributedLock reentrant = cut.lock(name).asLock();
            reentrant.lock();
            loseUnnoticed(proxy, reentrant.lease());
            assertTrue(
                assertThrows(WorkInterruptedException.class, reentrant::unlock).isWorkDone());

            AtomicInteger terms = new AtomicInteger();
            cut.lock(name).keepRunning(lease -> {
                if (terms.incrementAndGet() == 1) {
                    loseUnnoticed(proxy, lease);
                }
            });
            assertEquals(2, terms.get());
        }
    }

    /** Returns a lock whose loss the client knows, but has not reported. */
    private HeldLock lostLock() throws Exception {
        HeldLock lock = client.lock(name).acquire();
        server.forceRelease(lock);
        TestServer.await(() -> lock.hold.loss != null);
        return lock;
    }

    /** Forces a release, and delays the notification until the client has started its own. */
    private static void loseUnnoticed(FaultProxy proxy, Lease lease) throws Exception {
        proxy.holdReplies();
        server.forceRelease(lease);
        new Task<Void>(() -> {
            TestServer.await(() -> lease.hold.loss != null);
            proxy.heal();
            return null;
        });
    }
}
