package lockkeeper;

import java.time.Duration;
import java.time.Instant;

/**
 * The latest run of a run-once key. {@link OnceKey#record} reads it.
 *
 * @param state the state of the run
 * @param time the scheduled time, or the request time of a run without a schedule
 * @param token the fencing token of the latest attempt, or 0 if there is none
 * @param begunAt when that attempt started, on the leader's clock
 * @param duration how long that attempt took if it completed, and otherwise zero
 * @param expression the schedule, or an empty string
 * @param zone the schedule's time zone, or an empty string
 * @param result the stored result as text, or an empty string
 * @param readAt when the record was read, on the responding server's clock
 */
public record OnceRecord(State state, Instant time, long token, Instant begunAt, Duration duration,
        String expression, String zone, String result, Instant readAt) {
    /** The state of a key's latest run. */
    public enum State {
        /** The key has a schedule, but no run. */
        REGISTERED,
        /** The attempt holds the key's lock. */
        RUNNING,
        /** The run completed. */
        COMPLETED,
        /** The attempt reported a failure. */
        FAILED,
        /** The attempt ended without reporting an outcome. */
        INTERRUPTED
    }
}
