package lockkeeper;

import java.time.Instant;
import java.util.List;
import java.util.Optional;

/** The read-only view of an attempt at a run-once job, which its work receives. */
public class AttemptLease extends Lease {
    private final Schedule.Times times;
    private final List<Long> earlierAttempts;

    AttemptLease(Hold hold, Schedule.Times times, List<Long> earlierAttempts) {
        super(hold);
        this.times = times;
        this.earlierAttempts = earlierAttempts;
    }

    /** Returns the scheduled time that the call belongs to, if it has a schedule. */
    public final Optional<Instant> scheduledAt() {
        return Optional.ofNullable(times).map(it -> Instant.ofEpochMilli(it.atMs()));
    }

    /** Returns the fencing tokens of earlier attempts with unknown outcomes, oldest first. */
    public final List<Long> earlierAttempts() {
        return earlierAttempts;
    }
}
