package lockkeeper;

import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;
import java.util.concurrent.atomic.AtomicReference;

/**
 * The result of an asynchronous acquire. A thread that waits for the result owns the lock, as after
 * a blocking acquire. A dependent stage can run on any thread, so it makes the lock shared.
 */
final class LockFuture extends CompletableFuture<HeldLock> {
    private final AtomicReference<Thread> receiver = new AtomicReference<>();
    private volatile boolean hasStages;
    private volatile Hold received;

    LockFuture(Runnable onCompletion) {
        whenComplete((lock, error) -> onCompletion.run());
        // The stage above does not use the lock.
        hasStages = false;
    }

    @Override
    public HeldLock get() throws InterruptedException, ExecutionException {
        return receive(super.get());
    }

    @Override
    public HeldLock get(long timeout, TimeUnit unit)
            throws InterruptedException, ExecutionException, TimeoutException {
        return receive(super.get(timeout, unit));
    }

    @Override
    public HeldLock join() {
        return receive(super.join());
    }

    @Override
    public <U> CompletableFuture<U> newIncompleteFuture() {
        hasStages = true;
        if (received != null) {
            received.isShared = true;
        }
        return super.newIncompleteFuture();
    }

    private HeldLock receive(HeldLock lock) {
        if (lock != null) {
            received = lock.hold;
            receiver.compareAndSet(null, Thread.currentThread());
            if (!hasStages && lock.hold.owner == null) {
                lock.hold.owner = receiver.get();
            }
            lock.hold.noteUse();
        }
        return lock;
    }
}
