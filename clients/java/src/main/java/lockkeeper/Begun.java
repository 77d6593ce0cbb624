package lockkeeper;

/**
 * The state of a run-once key after {@link OnceRequest#begin}. Closing the value releases the key's
 * lock. If no outcome was recorded by then, the key is interrupted.
 *
 * @param <T> the job's result
 */
public sealed interface Begun<T> extends AutoCloseable {
    @Override
    void close();

    /** An earlier run completed with {@code result}. */
    record Done<T>(T result) implements Begun<T> {
        @Override
        public void close() {
            // The lock was released when the result was read.
        }
    }

    /** This client must run the job now. A majority of the servers has recorded the start. */
    record Now<T>(Attempt<T> attempt) implements Begun<T> {
        @Override
        public void close() {
            attempt.close();
        }
    }

    /** An earlier run started, and its outcome is unknown. */
    record Interrupted<T>(InterruptedRun<T> run) implements Begun<T> {
        @Override
        public void close() {
            run.close();
        }
    }
}
