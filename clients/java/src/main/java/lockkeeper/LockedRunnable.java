package lockkeeper;

/**
 * Work that runs under a lock.
 *
 * @param <E> the checked exception of the work
 */
@FunctionalInterface
public interface LockedRunnable<E extends Exception> {
    /** Performs the work. It should stop when its thread is interrupted. */
    void run(Lease lease) throws E, InterruptedException;
}
