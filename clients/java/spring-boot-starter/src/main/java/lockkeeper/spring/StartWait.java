package lockkeeper.spring;

import java.time.Duration;
import java.util.Collections;
import java.util.List;
import java.util.Set;
import lockkeeper.spring.support.Run;
import org.apache.commons.logging.Log;
import org.apache.commons.logging.LogFactory;

/**
 * A run's wait for one of its {@code @Async} calls to start. An executor does not reveal whether it
 * will ever start a call, so the wait has a limit if the run itself may be what blocks the call.
 * Only the run's thread uses this class.
 */
final class StartWait {
    /** A call that has just left its queue looks stalled until its thread has started it. */
    private static final int STALLED_POLLS_MIN = 5;
    private static final Log LOG = LogFactory.getLog(RunOnce.class);

    final Duration limit;

    private final AsyncActivity activity;
    private final OwnPool pool;
    private final String key;
    /** When the wait began, and when its executors last ran a call, by {@link System#nanoTime}. */
    private long since;
    private long busyAt;
    private int stalledPolls;
    private boolean hasWarned;

    StartWait(Instance instance, OwnPool pool, Run run) {
        this.pool = pool;
        activity = instance.activity;
        key = run.key();
        limit = Collections.max(List.of(instance.slowAsyncStart, run.timeout()));
    }

    /** Notes that the run does not wait for a start at present. */
    void reset() {
        activity.waiting.remove(Thread.currentThread());
        since = System.nanoTime();
        busyAt = since;
        stalledPolls = 0;
    }

    /** Notes that no call has started on these executors. Returns whether the run must give up. */
    boolean isStalled(Set<String> executors) {
        activity.waiting.add(Thread.currentThread());
        if (activity.isRunningCallsOn(executors)) {
            busyAt = System.nanoTime();
        }
        if (!isOverLimit(since)) {
            return false;
        }

        if (isOverLimit(busyAt) && pool.mayBlockCalls() && !activity.hasMovingQueue()) {
            return ++stalledPolls >= STALLED_POLLS_MIN;
        }

        stalledPolls = 0;
        if (!hasWarned) {
            hasWarned = true;
            LOG.warn("The run of " + key + " is waiting for @Async calls that have not started. "
                + "Their executor is busy with other work, or has discarded them");
        }
        return false;
    }

    private boolean isOverLimit(long start) {
        return Duration.ofNanos(System.nanoTime() - start).compareTo(limit) > 0;
    }
}
