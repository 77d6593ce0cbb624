package lockkeeper;

import java.util.Queue;
import java.util.concurrent.ConcurrentLinkedQueue;
import java.util.concurrent.Executor;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.Future;
import java.util.concurrent.ScheduledThreadPoolExecutor;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.concurrent.atomic.AtomicInteger;

/**
 * The daemon threads that all clients share. User code, including log handlers, runs only here and
 * on callers' threads, so it cannot delay a heartbeat or a deadline.
 */
final class Background {
    private static final System.Logger LOGGER = System.getLogger("lockkeeper");
    private static final ExecutorService POOL =
        Executors.newCachedThreadPool(task -> thread("worker", task));
    private static final ScheduledThreadPoolExecutor TIMER = timer();
    private static final Queue<Runnable> TASKS = new ConcurrentLinkedQueue<>();
    /** Whether a worker is about to take a task. */
    private static final AtomicBoolean IS_CLAIMED = new AtomicBoolean();

    private Background() { }

    static Thread thread(String role, Runnable task) {
        Thread thread = new Thread(null, task, "lockkeeper-" + role, 0, false);
        thread.setDaemon(true);
        return thread;
    }

    /**
     * Runs a task that may block. A blocked task never delays another task. Workers start one at a
     * time, so a burst of short tasks needs few threads.
     */
    static void execute(Runnable task) {
        TASKS.add(task);
        startWorker();
    }

    static Future<?> schedule(long delayNanos, Runnable task) {
        return TIMER.schedule(() -> execute(task), delayNanos, TimeUnit.NANOSECONDS);
    }

    static void log(System.Logger.Level level, String message) {
        execute(() -> LOGGER.log(level, message));
    }

    /** Returns an executor that runs its tasks in the background, in order and one at a time. */
    static Executor serial() {
        Queue<Runnable> tasks = new ConcurrentLinkedQueue<>();
        AtomicInteger count = new AtomicInteger();
        return task -> {
            tasks.add(task);
            if (count.getAndIncrement() == 0) {
                execute(() -> {
                    do {
                        runLogged(tasks.remove());
                    } while (count.decrementAndGet() > 0);
                });
            }
        };
    }

    private static void startWorker() {
        if (TASKS.isEmpty() || !IS_CLAIMED.compareAndSet(false, true)) {
            return;
        }
        try {
            POOL.execute(Background::work);
        } catch (OutOfMemoryError noThread) {
            IS_CLAIMED.set(false);
            throw noThread;
        }
    }

    private static void work() {
        do {
            Runnable task = TASKS.poll();
            IS_CLAIMED.set(false);
            try {
                startWorker();
            } finally {
                if (task != null) {
                    runLogged(task);
                }
            }
        } while (!TASKS.isEmpty() && IS_CLAIMED.compareAndSet(false, true));
    }

    private static void runLogged(Runnable task) {
        try {
            task.run();
        } catch (RuntimeException | Error error) {
            LOGGER.log(System.Logger.Level.WARNING, "a callback failed", error);
        }
        // A callback's interrupt must not reach the next callback.
        Thread.interrupted();
    }

    private static ScheduledThreadPoolExecutor timer() {
        var timer = new ScheduledThreadPoolExecutor(1, task -> thread("timeouts", task));
        timer.setRemoveOnCancelPolicy(true);
        timer.setKeepAliveTime(1, TimeUnit.MINUTES);
        timer.allowCoreThreadTimeOut(true);
        return timer;
    }
}
