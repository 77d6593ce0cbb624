package lockkeeper;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.util.concurrent.CompletableFuture;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.locks.Lock;
import org.junit.jupiter.api.Test;

class DistributedLockTest extends ServerFixture {
    @Test
    void theLockIsReentrantPerThreadAndName() throws Exception {
        DistributedLock lock = client.lock(name).asLock();
        lock.lock();
        assertTrue(client.lock(name).asLock().tryLock());
        assertFalse(CompletableFuture.supplyAsync(lock::tryLock).get());
        assertThrows(IllegalStateException.class, client.lock(name).shared().asLock()::lock);
        lock.unlock();
        Lock rival = other.lock(name).asLock();
        // This opens the rival's session, which can take longer than the timeout below.
        assertFalse(rival.tryLock());
        assertFalse(rival.tryLock(50, TimeUnit.MILLISECONDS));
        lock.unlock();
        assertThrows(IllegalMonitorStateException.class, lock::unlock);
        assertTrue(rival.tryLock(30, TimeUnit.SECONDS));
        rival.unlock();
    }

    @Test
    void lockKeepsAPendingInterrupt() {
        Lock lock = client.lock(name).asLock();
        Thread.currentThread().interrupt();
        lock.lock();
        lock.unlock();
        assertThrows(InterruptedException.class, lock::lockInterruptibly);
    }

    @Test
    void aLossInterruptsTheHolderAndFailsTheUnlock() throws Exception {
        DistributedLock lock = client.lock(name).asLock();
        lock.lock();
        forceInBackground(lock.lease());
        assertThrows(InterruptedException.class, ServerFixture::blockUntilInterrupted);
        assertThrows(LockLostException.class, lock::lock);
        assertThrows(WorkInterruptedException.class, lock::unlock);
        assertEquals("again", lock.call(PATIENT, lease -> "again"));
    }
}
