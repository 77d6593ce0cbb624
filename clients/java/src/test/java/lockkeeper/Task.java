package lockkeeper;

import static org.junit.jupiter.api.Assertions.assertThrows;

import java.lang.reflect.Method;
import java.util.concurrent.Callable;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.FutureTask;

/** A call on its own thread, which is virtual if the JVM has virtual threads. */
final class Task<T> {
    private final FutureTask<T> future;
    private final Thread thread;

    Task(Callable<T> call) {
        future = new FutureTask<>(call);
        thread = start(future);
    }

    static boolean hasVirtualThreads() {
        return Runtime.version().feature() >= 21;
    }

    void interrupt() {
        thread.interrupt();
    }

    T get() throws Exception {
        return future.get();
    }

    Throwable failure() {
        return assertThrows(ExecutionException.class, future::get).getCause();
    }

    private static Thread start(Runnable task) {
        if (!hasVirtualThreads()) {
            Thread platform = Background.thread("test", task);
            platform.start();
            return platform;
        }
        try {
            Method start = Thread.class.getMethod("startVirtualThread", Runnable.class);
            return (Thread) start.invoke(null, task);
        } catch (ReflectiveOperationException error) {
            throw new IllegalStateException(error);
        }
    }
}
