package lockkeeper;

import java.util.ArrayList;
import java.util.List;
import java.util.Objects;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.locks.ReentrantLock;
import java.util.function.BooleanSupplier;

/**
 * Runs work on the calling thread, and interrupts that thread if the lock is lost. The scope clears
 * its own interrupt when it ends, unless the thread was already interrupted from outside or an
 * enclosing scope has also fired.
 */
final class InterruptScope implements Hold.Watcher {
    private static final ThreadLocal<Worker> WORKERS = new ThreadLocal<>();

    /** The state that the nested scopes of one thread share. */
    private static final class Worker {
        private final Thread thread = Thread.currentThread();
        private final ReentrantLock lock = new ReentrantLock();
        /** The open scopes. Only the thread itself uses this list. */
        private final List<InterruptScope> scopes = new ArrayList<>(2);
        private volatile int firedScopes;
        private volatile boolean hasOutsideInterrupt;
        /** Whether a wait in the client may have cleared the flag of an outside interrupt. */
        private volatile boolean isInterruptHidden;

        /** A scope counts as fired before it interrupts, so the order of the reads matters. */
        void beforeWait() {
            if (thread.isInterrupted() && firedScopes == 0) {
                isInterruptHidden = true;
            }
        }

        void afterWait() {
            if (isInterruptHidden && firedScopes > 0) {
                hasOutsideInterrupt = true;
            }
            isInterruptHidden = false;
        }

        /** The flag is read twice, because a wait can restore it between the other two reads. */
        boolean isInterrupted() {
            return thread.isInterrupted() || isInterruptHidden || thread.isInterrupted();
        }
    }

    final Hold hold;
    /** Whether the work also stops when the lock is revoked. */
    final boolean isLeader;
    /** The links of {@link Scopes}. */
    volatile InterruptScope next;
    InterruptScope previous;
    boolean isRemoved;
    volatile boolean hasEnded;

    private final Worker worker;
    /** Linked early. See {@link Background#bind}. */
    private final Runnable fireTask = this::fire;
    private volatile boolean hasFired;

    private InterruptScope(Hold hold, boolean isLeader) {
        this.hold = hold;
        this.isLeader = isLeader;
        worker = Objects.requireNonNullElseGet(WORKERS.get(), Worker::new);
        worker.scopes.add(this);
        WORKERS.set(worker);
    }

    static <T, E extends Exception> T call(Hold hold, boolean isLeader,
            LockedCallable<T, E> work) throws E, InterruptedException {
        InterruptScope scope = open(hold, isLeader);
        T result;
        try {
            try {
                result = work.call(new Lease(hold));
            } finally {
                scope.close();
            }
        } catch (Exception error) {
            scope.throwIfLost(null, error);
            throw error;
        }
        scope.throwIfLost(result, null);
        return result;
    }

    /** Starts work on the current thread, which must call {@link #close} afterwards. */
    static InterruptScope open(Hold hold, boolean isLeader) throws InterruptedException {
        hold.noteUse();
        awaitConfirmedLease(hold);
        InterruptScope scope = new InterruptScope(hold, isLeader);
        try {
            hold.session.startWork(scope);
        } catch (RuntimeException | Error error) {
            scope.end();
            throw error;
        }
        return scope;
    }

    void close() {
        end();
        hold.session.endWork(this);
    }

    /**
     * Returns a test for whether the current thread has been told to stop since this call. Only
     * the flag shows an outside interrupt. The client's own signals count even if the work has
     * cleared the flag, or has seen them before their interrupt.
     */
    static BooleanSupplier watchForStop() {
        Worker worker = Objects.requireNonNullElseGet(WORKERS.get(), Worker::new);
        int firedBefore = worker.firedScopes;
        List<InterruptScope> running =
            worker.scopes.stream().filter(it -> !it.isStopped()).toList();

        return () -> worker.thread.isInterrupted() || worker.firedScopes > firedBefore
            || running.stream().anyMatch(it -> !it.hasEnded && it.isStopped());
    }

    /**
     * Records a pending interrupt of the current thread. Call this before taking a lock: waiting
     * for it clears the interrupt flag temporarily, which hides the interrupt from other threads.
     */
    static void notePendingInterrupt() {
        Worker worker = Thread.currentThread().isInterrupted() ? WORKERS.get() : null;
        if (worker != null) {
            worker.beforeWait();
        }
    }

    /** Ends {@link #notePendingInterrupt}, because the work may now handle the interrupt. */
    static void noteRestoredInterrupt() {
        Worker worker = Thread.currentThread().isInterrupted() ? WORKERS.get() : null;
        if (worker != null) {
            worker.afterWait();
        }
    }

    @Override
    public void changed(Hold.Status status) {
        if (status.loss() != null || isLeader && status.isRevoked()) {
            // Thread.interrupt can block, because it closes the thread's interruptible channel.
            Background.executeInternal(fireTask);
        }
    }

    Thread thread() {
        return worker.thread;
    }

    /** Interrupts the work. Returns false if that would require waiting for a lock. */
    boolean tryFire() {
        if (!worker.lock.tryLock()) {
            return false;
        }
        try {
            fire();
            return true;
        } finally {
            worker.lock.unlock();
        }
    }

    private boolean isStopped() {
        return hasFired || hold.isRevocationSeen || hold.session.loss(hold) != null;
    }

    /** After a suspected pause, work must not start until a heartbeat is confirmed. */
    private static void awaitConfirmedLease(Hold hold) throws InterruptedException {
        Hold.Status status = hold.session.status(hold);
        if (status.isPauseSuspected()) {
            CompletableFuture<Hold.Status> settled = new CompletableFuture<>();
            Hold.Watcher watcher = next -> {
                if (!next.isPauseSuspected()) {
                    settled.complete(next);
                }
            };
            hold.session.watch(hold, watcher);
            try {
                status = Waits.get(settled, Waits.FOREVER);
            } finally {
                hold.session.unwatch(hold, watcher);
            }
        }
        if (status.loss() != null) {
            throw new LockLostException(hold, hold.report(status.loss()));
        }
    }

    void throwIfLost(Object result, Exception error) {
        LossReason loss = hold.report(hold.session.loss(hold));
        if (loss == null && !hasFired) {
            return;
        }
        if (error instanceof InterruptedException && !hasFired) {
            // The interrupt came from outside, and the exception below would hide it.
            worker.thread.interrupt();
        }
        LossReason reason = loss != null ? loss : LossReason.REVOKED;
        throw new WorkInterruptedException(hold, reason, result, error);
    }

    private void fire() {
        worker.lock.lock();
        try {
            if (hasEnded || hasFired) {
                return;
            }
            hasFired = true;
            if (worker.firedScopes == 0) {
                worker.hasOutsideInterrupt = worker.isInterrupted();
            }
            worker.firedScopes++;
            worker.thread.interrupt();
        } finally {
            worker.lock.unlock();
        }
    }

    private void end() {
        worker.beforeWait();
        worker.lock.lock();
        try {
            worker.afterWait();
            hasEnded = true;
            if (hasFired && (--worker.firedScopes > 0 || worker.hasOutsideInterrupt)) {
                worker.thread.interrupt();
            } else if (hasFired) {
                Thread.interrupted();
            }
        } finally {
            worker.lock.unlock();
        }
        worker.scopes.remove(this);
        if (worker.scopes.isEmpty()) {
            WORKERS.remove();
        }
    }
}
