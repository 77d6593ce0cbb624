package lockkeeper;

/**
 * Work that runs under a lock and returns a result.
 *
 * @param <T> the result
 * @param <E> the checked exception of the work
 */
@FunctionalInterface
public interface LockedCallable<T, E extends Exception> {
    /** Performs the work. It should stop when its thread is interrupted. */
    T call(Lease lease) throws E, InterruptedException;
}
