package lockkeeper;

/**
 * The work of a run-once job that has no result.
 *
 * @param <E> the checked exception of the work
 */
@FunctionalInterface
public interface OnceRunnable<E extends Exception> {
    /** Performs the work. The thread is interrupted if the key's lock is lost. */
    void run(AttemptLease lease) throws E, InterruptedException;
}
