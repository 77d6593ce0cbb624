package lockkeeper;

import java.util.Queue;
import java.util.concurrent.ConcurrentLinkedQueue;
import java.util.concurrent.locks.LockSupport;
import java.util.function.Supplier;

/**
 * Runs callers' actions on a session's thread. Each caller is woken separately, so a virtual thread
 * without a carrier delays no other thread. The queue has at most one entry for each caller.
 */
final class Mailbox {
    /** The session's thread checks its timers after this many actions. */
    private static final int BATCH_MAX = 64;

    private final Queue<Entry<?>> entries = new ConcurrentLinkedQueue<>();
    private final Session session;
    private final Thread consumer;
    private volatile boolean isClosed;

    /** Unlike a future, an entry needs no memory to wait or to complete. */
    private final class Entry<T> {
        private final Thread caller = Thread.currentThread();
        private final Supplier<T> action;
        private T result;
        private Throwable failure;
        private volatile boolean isDone;

        Entry(Supplier<T> action) {
            this.action = action;
        }

        void run() {
            try {
                result = session.lockAndApply(action);
            } catch (RuntimeException | Error error) {
                failure = error;
            }
            isDone = true;
            LockSupport.unpark(caller);
        }

        T await() {
            boolean isInterrupted = false;
            while (!isDone) {
                LockSupport.park(this);
                InterruptScope.notePendingInterrupt();
                isInterrupted |= Thread.interrupted();
            }
            if (isInterrupted) {
                caller.interrupt();
            }
            if (failure instanceof Error error) {
                throw error;
            }
            if (failure instanceof RuntimeException error) {
                throw error;
            }
            return result;
        }
    }

    Mailbox(Session session, Thread consumer) {
        this.session = session;
        this.consumer = consumer;
    }

    /** Returns the result of an action that does not block. An interrupt stays pending. */
    <T> T call(Supplier<T> action) {
        Entry<T> entry = new Entry<>(action);
        entries.add(entry);
        if (isClosed && entries.remove(entry)) {
            return session.lockAndApply(action);
        }
        LockSupport.unpark(consumer);
        return entry.await();
    }

    boolean isEmpty() {
        return entries.isEmpty();
    }

    void runBatch() {
        for (int count = 0; count < BATCH_MAX; count++) {
            Entry<?> entry = entries.poll();
            if (entry == null) {
                return;
            }
            entry.run();
        }
    }

    /** Runs the remaining actions. Later actions run on their callers' threads. */
    void close() {
        isClosed = true;
        while (!isEmpty()) {
            runBatch();
        }
    }
}
