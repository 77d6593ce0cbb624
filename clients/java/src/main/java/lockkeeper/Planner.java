package lockkeeper;

import java.util.Optional;

/** Chooses a run from a key's record. See {@link OnceRequest#plannedBy}. */
@FunctionalInterface
public interface Planner {
    /** Returns the request for the run to start, or an empty value to start none. */
    Optional<OnceRequest> plan(Optional<OnceRecord> record) throws InterruptedException;
}
