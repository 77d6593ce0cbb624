package lockkeeper;

import java.util.Objects;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.locks.ReentrantLock;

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
        private int depth;
        private volatile int firedScopes;
        private volatile boolean hasOutsideInterrupt;

        /** A scope counts as fired before it interrupts, so the order of the reads matters. */
        void noteOutsideInterrupt() {
            if (thread.isInterrupted() && firedScopes == 0) {
                hasOutsideInterrupt = true;
            }
        }
    }

    final Hold hold;
    /** Whether the work also stops when the lock is revoked or the client starts to close. */
    final boolean isLeader;
    /** The links of {@link Scopes}. */
    volatile InterruptScope next;
    InterruptScope previous;

    private final Worker worker;
    private volatile boolean hasFired;
    private boolean hasEnded;

    private InterruptScope(Hold hold, boolean isLeader) {
        this.hold = hold;
        this.isLeader = isLeader;
        worker = Objects.requireNonNullElseGet(WORKERS.get(), Worker::new);
        worker.depth++;
        WORKERS.set(worker);
    }

    static <T, E extends Exception> T call(Hold hold, boolean isLeader,
            LockedCallable<T, E> work) throws E, InterruptedException {
        awaitConfirmedLease(hold);
        InterruptScope scope = new InterruptScope(hold, isLeader);
        hold.noteUse();
        try {
            hold.session.startWork(scope);
        } catch (RuntimeException | Error error) {
            scope.end();
            throw error;
        }
        T result;
        try {
            try {
                result = work.call(new Lease(hold));
            } finally {
                scope.end();
                hold.session.endWork(scope);
            }
        } catch (Exception error) {
            scope.throwIfLost(null, error);
            throw error;
        }
        scope.throwIfLost(result, null);
        return result;
    }

    /**
     * Records a pending interrupt of the current thread. Call this before taking a lock: waiting
     * for it clears the interrupt flag temporarily, which hides the interrupt from other threads.
     */
    static void notePendingInterrupt() {
        Worker worker = Thread.currentThread().isInterrupted() ? WORKERS.get() : null;
        if (worker != null) {
            worker.noteOutsideInterrupt();
        }
    }

    @Override
    public void changed(Hold.Status status) {
        if (status.loss() != null || isLeader && status.isRevoked()) {
            // Thread.interrupt can block, because it closes the thread's interruptible channel.
            Background.executeInternal(this::fire);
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
            throw new LockLostException(status.loss());
        }
    }

    private void throwIfLost(Object result, Exception error) {
        LossReason loss = hold.session.status(hold).loss();
        if (loss == null && !hasFired) {
            return;
        }
        if (error instanceof InterruptedException && !hasFired) {
            // The interrupt came from outside, and the exception below would hide it.
            worker.thread.interrupt();
        }
        LossReason reason = loss != null ? loss : LossReason.REVOKED;
        throw new WorkInterruptedException(hold.name, reason, result, error);
    }

    private void fire() {
        worker.lock.lock();
        try {
            if (hasEnded || hasFired) {
                return;
            }
            hasFired = true;
            worker.noteOutsideInterrupt();
            worker.firedScopes++;
            worker.thread.interrupt();
        } finally {
            worker.lock.unlock();
        }
    }

    private void end() {
        worker.noteOutsideInterrupt();
        worker.lock.lock();
        try {
            hasEnded = true;
            if (hasFired && (--worker.firedScopes > 0 || worker.hasOutsideInterrupt)) {
                worker.thread.interrupt();
            } else if (hasFired) {
                Thread.interrupted();
            }
        } finally {
            worker.lock.unlock();
        }
        if (--worker.depth == 0) {
            WORKERS.remove();
        }
    }
}
