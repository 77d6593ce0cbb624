package lockkeeper;

import java.time.Instant;
import java.util.Arrays;
import java.util.List;

/** An earlier run of a run-once job started, and its outcome is unknown. The work did not run. */
public final class OnceInterruptedException extends LockkeeperException {
    private static final long serialVersionUID = 1;

    private final long[] attempts;
    private final Instant since;

    OnceInterruptedException(Interruption interruption) {
        super("LK-ONCE-INTERRUPTED", "the outcome of an earlier run of " + interruption.key()
            + " is unknown (fencing tokens " + interruption.attempts()
            + "); check its effects in a resolver, or use repeatInterrupted()");
        attempts = interruption.attempts().stream().mapToLong(Long::longValue).toArray();
        since = interruption.since();
    }

    /** Returns the fencing tokens of the attempts. See {@link Interruption#attempts}. */
    public List<Long> attempts() {
        return Arrays.stream(attempts).boxed().toList();
    }

    /** Returns when the interrupted run started. See {@link Interruption#since}. */
    public Instant since() {
        return since;
    }
}
