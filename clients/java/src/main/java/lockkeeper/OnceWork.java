package lockkeeper;

/**
 * The work of a run-once job.
 *
 * @param <T> the job's result
 * @param <E> the checked exception of the work
 */
@FunctionalInterface
public interface OnceWork<T, E extends Exception> {
    /** Performs the work. The thread is interrupted if the key's lock is lost. */
    T call(AttemptLease lease) throws E, InterruptedException;
}
