package lockkeeper;

import java.util.Queue;
import java.util.concurrent.ConcurrentLinkedQueue;
import java.util.concurrent.Executor;
import java.util.concurrent.SynchronousQueue;
import java.util.concurrent.ThreadFactory;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicBoolean;

/**
 * Runs tasks that may block. A blocked task never delays another task. Workers start one at a time,
 * so a burst of short tasks needs few threads. Unlike a {@code ThreadPoolExecutor}, the pool has no
 * lock on which a submitter could queue behind a virtual thread.
 */
final class WorkerPool implements Executor {
    private final ThreadFactory threads;
    private final Queue<Runnable> tasks = new ConcurrentLinkedQueue<>();
    private final SynchronousQueue<Boolean> idleWorkers = new SynchronousQueue<>();
    /** Whether a worker is about to take a task. */
    private final AtomicBoolean isClaimed = new AtomicBoolean();

    WorkerPool(ThreadFactory threads) {
        this.threads = threads;
    }

    /** If no thread can be created, the task stays queued until the next {@link #startWorker}. */
    @Override
    public void execute(Runnable task) {
        tasks.add(task);
        startWorker();
    }

    /** Returns false if a task needs a new thread, and none can be created. */
    boolean startWorker() {
        if (!claim()) {
            return true;
        }
        try {
            if (!idleWorkers.offer(true)) {
                threads.newThread(this::work).start();
            }
            return true;
        } catch (VirtualMachineError noThread) {
            isClaimed.set(false);
            return false;
        }
    }

    private boolean claim() {
        return !tasks.isEmpty() && isClaimed.compareAndSet(false, true);
    }

    private void work() {
        do {
            Runnable task;
            try {
                task = tasks.poll();
            } finally {
                isClaimed.set(false);
            }
            startWorker();
            if (task != null) {
                Background.runLogged(task);
            }
        } while (claim() || awaitClaim());
    }

    private boolean awaitClaim() {
        try {
            return idleWorkers.poll(1, TimeUnit.MINUTES) != null;
        } catch (InterruptedException | OutOfMemoryError stop) {
            return false;
        }
    }
}
