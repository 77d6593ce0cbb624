package lockkeeper;

import java.time.Duration;
import java.util.Arrays;
import java.util.Map;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.locks.Condition;
import java.util.concurrent.locks.Lock;

/**
 * A reentrant {@link Lock}, from {@link LockRequest#asLock}. All instances with the same client and
 * name are the same lock. If it is lost, the thread that holds it is interrupted, and its last
 * {@link #unlock} throws {@link WorkInterruptedException}.
 */
public final class DistributedLock implements Lock {
    /** One thread's hold of one lock. */
    static final class Entry {
        private final HeldLock lock;
        private final byte[] mode;
        private final InterruptScope scope;
        private int count = 1;

        private Entry(HeldLock lock, byte[] mode) throws InterruptedException {
            this.lock = lock;
            this.mode = mode;
            scope = InterruptScope.open(lock.hold, false);
        }
    }

    private final LockRequest request;
    private final byte[] mode;
    private final ThreadLocal<Map<String, Entry>> entries;

    DistributedLock(LockRequest request, byte[] mode, ThreadLocal<Map<String, Entry>> entries) {
        this.request = request;
        this.mode = mode;
        this.entries = entries;
    }

    /** An interrupt stays pending, and moves the request to the end of the queue. */
    @Override
    public void lock() {
        enterUninterruptibly(null);
    }

    @Override
    public void lockInterruptibly() throws InterruptedException {
        enter(null);
    }

    @Override
    public boolean tryLock() {
        try {
            enterUninterruptibly(Duration.ZERO);
            return true;
        } catch (LockBusyException busy) {
            return false;
        }
    }

    @Override
    public boolean tryLock(long time, TimeUnit unit) throws InterruptedException {
        try {
            enter(Duration.ofNanos(unit.toNanos(time)));
            return true;
        } catch (LockBusyException | LockTimeoutException busy) {
            return false;
        }
    }

    @Override
    public void unlock() {
        exit(null, null);
    }

    /** Conditions are not supported. */
    @Override
    public Condition newCondition() {
        throw new UnsupportedOperationException("a distributed lock has no conditions");
    }

    /**
     * Runs {@code work} between a lock and an unlock. It throws the errors of
     * {@link LockRequest#acquire(Duration)} and {@link HeldLock#call}.
     */
    public <T, E extends Exception> T call(Duration timeout, LockedCallable<T, E> work)
            throws E, InterruptedException {
        enter(timeout);
        T result = null;
        Exception failure = null;
        try {
            result = work.call(lease());
            return result;
        } catch (Exception error) {
            failure = error;
            throw error;
        } finally {
            exit(result, failure);
        }
    }

    /** Returns whether the current thread has locked this lock, even if it has been lost since. */
    public boolean isLockedByCurrentThread() {
        return entries.get().containsKey(request.name());
    }

    /**
     * Returns the current thread's lease, which has the fencing token.
     *
     * @throws IllegalMonitorStateException if the current thread has not locked this lock
     */
    public Lease lease() {
        return new Lease(own().lock.hold);
    }

    private Entry own() {
        Entry entry = entries.get().get(request.name());
        if (entry == null) {
            throw new IllegalMonitorStateException("this thread has not locked " + request.name());
        }
        return entry;
    }

    /** {@code timeout} is null for no limit. */
    private void enter(Duration timeout) throws InterruptedException {
        Entry entry = entries.get().get(request.name());
        if (entry != null) {
            if (!Arrays.equals(entry.mode, mode)) {
                throw new IllegalStateException(
                    "this thread already holds " + request.name() + " in another mode");
            }
            entry.lock.check();
            if (Thread.interrupted()) {
                throw new InterruptedException();
            }
            entry.count++;
            return;
        }
        HeldLock lock = timeout == null ? request.acquire() : request.acquire(timeout);
        try {
            entries.get().put(request.name(), new Entry(lock, mode));
        } catch (InterruptedException | RuntimeException | Error error) {
            lock.closeAndFindLoss();
            throw error;
        }
    }

    private void enterUninterruptibly(Duration timeout) {
        boolean isInterrupted = false;
        try {
            while (true) {
                try {
                    enter(timeout);
                    return;
                } catch (InterruptedException interrupt) {
                    isInterrupted = true;
                }
            }
        } finally {
            if (isInterrupted) {
                Thread.currentThread().interrupt();
            }
        }
    }

    private void exit(Object result, Exception failure) {
        Entry entry = own();
        if (--entry.count == 0) {
            entries.get().remove(request.name());
            boolean wasForced;
            try {
                entry.scope.close();
                entry.scope.throwIfLost(result, failure);
            } finally {
                wasForced = entry.lock.closeAndFindLoss();
            }
            if (wasForced) {
                throw new WorkInterruptedException(
                    entry.lock.hold, LossReason.FORCED, result, failure);
            }
        }
    }
}
