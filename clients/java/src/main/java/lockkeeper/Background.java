package lockkeeper;

import java.util.Queue;
import java.util.concurrent.ConcurrentLinkedQueue;
import java.util.concurrent.Executor;
import java.util.concurrent.Future;
import java.util.concurrent.ScheduledThreadPoolExecutor;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.concurrent.locks.LockSupport;
import java.util.function.Consumer;

/**
 * The daemon threads that all clients share. User code, including log handlers, runs only in the
 * callback pool and on callers' threads, so it cannot delay a heartbeat or a deadline.
 */
final class Background {
    private static final System.Logger LOGGER = System.getLogger("lockkeeper");
    private static final WorkerPool CALLBACKS = new WorkerPool(task -> thread("worker", task));
    private static final WorkerPool INTERNAL =
        new WorkerPool(task -> clientThread("internal", task));
    private static final ScheduledThreadPoolExecutor TIMER = timer();

    private static final class ClientThread extends Thread {
        ClientThread(String role, Runnable task) {
            super(null, task, "lockkeeper-" + role, 0, false);
            setDaemon(true);
        }
    }

    private record LogEntry(System.Logger.Level level, String message) implements Runnable {
        @Override
        public void run() {
            LOGGER.log(level, message);
        }
    }

    private Background() { }

    static Thread thread(String role, Runnable task) {
        Thread thread = new Thread(null, task, "lockkeeper-" + role, 0, false);
        thread.setDaemon(true);
        return thread;
    }

    /** Returns a thread that runs no user code, and may therefore wait for a session's lock. */
    static Thread clientThread(String role, Runnable task) {
        return new ClientThread(role, task);
    }

    static boolean isClientThread() {
        return Thread.currentThread() instanceof ClientThread;
    }

    /** Runs a task that may block or call user code. */
    static void execute(Runnable task) {
        CALLBACKS.execute(task);
    }

    /** Runs a task that may block, and must not queue behind callbacks. */
    static void executeInternal(Runnable task) {
        INTERNAL.execute(task);
    }

    /** Starts the tasks for which no thread could be created. Returns whether that succeeded. */
    static boolean startWorkers() {
        return INTERNAL.startWorker() & CALLBACKS.startWorker();
    }

    /** The timer has a lock, so only pool threads may schedule or cancel a task. */
    static Future<?> schedule(long delayNanos, Runnable task) {
        Runnable attempts = () -> retryOnFullHeap(task);
        Runnable start = () -> executeInternal(attempts);
        return TIMER.schedule(() -> retryOnFullHeap(start), delayNanos, TimeUnit.NANOSECONDS);
    }

    static void log(System.Logger.Level level, String message) {
        execute(new LogEntry(level, message));
    }

    /** Logs on the caller's thread, so that the message is not lost if the JVM exits next. */
    static void logNow(System.Logger.Level level, String message) {
        try {
            LOGGER.log(level, message);
        } catch (RuntimeException ignored) {
            // A failing log handler must not interrupt a job.
        }
    }

    /**
     * Replaces a lambda in code that reports a loss. A lambda is linked on first use, and stays
     * unusable if a full heap fails that step.
     */
    static <T> Runnable bind(Consumer<T> action, T value) {
        return new Runnable() {
            @Override
            public void run() {
                action.accept(value);
            }
        };
    }

    /** Returns an executor that runs its tasks in the background, in order and one at a time. */
    static Executor serial() {
        Queue<Runnable> tasks = new ConcurrentLinkedQueue<>();
        AtomicInteger count = new AtomicInteger();
        Runnable runAll = () -> {
            do {
                runLogged(tasks.remove());
            } while (count.decrementAndGet() > 0);
        };
        Runnable start = () -> execute(runAll);
        return task -> {
            tasks.add(task);
            if (count.getAndIncrement() == 0) {
                retryOnFullHeap(start);
            }
        };
    }

    /** Runs a repeatable step whose omission would leave a caller waiting forever. */
    static void retryOnFullHeap(Runnable step) {
        while (true) {
            try {
                step.run();
                return;
            } catch (OutOfMemoryError full) {
                LockSupport.parkNanos(Waits.RETRY_DELAY);
            }
        }
    }

    static void runLogged(Runnable task) {
        try {
            task.run();
        } catch (RuntimeException | Error error) {
            report(error);
        }
        // A callback's interrupt must not reach the next callback.
        Thread.interrupted();
    }

    /** Logs an error if possible. Neither blocks nor throws. */
    static void report(Throwable error) {
        try {
            execute(() -> {
                try {
                    LOGGER.log(System.Logger.Level.WARNING, "a background task failed", error);
                } catch (RuntimeException | Error unlogged) {
                    // Reporting the logger's own failure would never end.
                }
            });
        } catch (Error unlogged) {
            // The heap is still full.
        }
    }

    private static ScheduledThreadPoolExecutor timer() {
        var timer = new ScheduledThreadPoolExecutor(1, task -> thread("timeouts", task));
        timer.setRemoveOnCancelPolicy(true);
        timer.setKeepAliveTime(1, TimeUnit.MINUTES);
        timer.allowCoreThreadTimeOut(true);
        return timer;
    }
}
