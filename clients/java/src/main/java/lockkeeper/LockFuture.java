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
    private final ThreadLocal<OpenLocks> openLocks;
    private volatile boolean hasStages;
    private volatile Hold received;
    /** The thread that is adding a stage that does not use the lock, or null. */
    private volatile Thread internalCaller;

    LockFuture(ThreadLocal<OpenLocks> openLocks, Runnable onCompletion) {
        this.openLocks = openLocks;
        addInternalStage(() -> whenComplete((lock, error) -> onCompletion.run()));
    }

    @Override
    public CompletableFuture<HeldLock> orTimeout(long timeout, TimeUnit unit) {
        return addInternalStage(() -> super.orTimeout(timeout, unit));
    }

    @Override
    public CompletableFuture<HeldLock> completeOnTimeout(HeldLock value, long timeout,
            TimeUnit unit) {
        return addInternalStage(() -> super.completeOnTimeout(value, timeout, unit));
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
        if (internalCaller != Thread.currentThread()) {
            hasStages = true;
            if (received != null) {
                received.isShared = true;
            }
        }
        return super.newIncompleteFuture();
    }

    private HeldLock receive(HeldLock lock) {
        if (lock != null) {
            received = lock.hold;
            receiver.compareAndSet(null, Thread.currentThread());
            if (!hasStages && lock.hold.owner == null && receiver.get() == Thread.currentThread()) {
                lock.hold.owner = receiver.get();
                openLocks.get().add(lock.hold);
            }
            lock.hold.noteUse();
        }
        return lock;
    }

    private CompletableFuture<HeldLock> addInternalStage(Runnable addition) {
        internalCaller = Thread.currentThread();
        try {
            addition.run();
            return this;
        } finally {
            internalCaller = null;
        }
    }
}
