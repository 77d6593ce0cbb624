package lockkeeper;

import static org.junit.jupiter.api.Assertions.assertThrows;

import java.util.concurrent.Callable;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.FutureTask;

/** A call on its own thread, which is virtual by default. */
final class Task<T> {
    private final FutureTask<T> future;
    private final Thread thread;

    Task(Callable<T> call) {
        this(Thread.ofVirtual(), call);
    }

    private Task(Thread.Builder builder, Callable<T> call) {
        future = new FutureTask<>(call);
        thread = builder.start(future);
    }

    /**
     * Uses a platform thread for every third index. A platform thread tries to acquire a session's
     * lock, whereas a virtual thread always uses the mailbox.
     */
    static <T> Task<T> mixed(int index, Callable<T> call) {
        return new Task<>(index % 3 == 0 ? Thread.ofPlatform().daemon() : Thread.ofVirtual(), call);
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
}
