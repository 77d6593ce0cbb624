package lockkeeper;

import java.util.Optional;

/**
 * Determines the outcome of an interrupted run, usually by querying the system that it changed.
 *
 * @param <T> the job's result
 * @param <E> the checked exception of the resolver
 */
@FunctionalInterface
public interface Resolver<T, E extends Exception> {
    /**
     * Returns the result if the run completed, or an empty value if it had no effect and the work
     * should run now. If this method throws, the key stays interrupted. It runs under the key's
     * lock.
     */
    Optional<T> resolve(Interruption interruption) throws E, InterruptedException;
}
