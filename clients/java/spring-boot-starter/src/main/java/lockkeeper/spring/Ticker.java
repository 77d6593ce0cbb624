package lockkeeper.spring;

import java.time.Duration;
import java.time.Instant;
import java.util.Collections;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Delayed;
import java.util.concurrent.RejectedExecutionException;
import java.util.concurrent.ScheduledFuture;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.locks.ReentrantLock;
import java.util.stream.Stream;
import org.springframework.scheduling.SchedulingAwareRunnable;
import org.springframework.scheduling.TaskScheduler;
import org.springframework.scheduling.Trigger;
import org.springframework.scheduling.support.SimpleTriggerContext;

/** Submits one job's calls to the application's scheduler, each after the previous one returned. */
final class Ticker extends CompletableFuture<Void>
        implements ScheduledFuture<Void>, SchedulingAwareRunnable {
    /** How many periods a fixed rate makes up for. */
    private static final int BACKLOG_MAX = 100;
    /** When to ask again if a call did not learn when the job is due. */
    private static final Duration RECHECK = Duration.ofSeconds(10);

    private final TaskScheduler scheduler;
    private final Runnable task;
    private final Cadence cadence;
    /** Spring's cron trigger, or null for an {@link Interval}. */
    private final Trigger trigger;
    private final ClusterClock clock;
    private final ReentrantLock lock = new ReentrantLock();
    private volatile Tick previous;
    private volatile Tick tick;
    private volatile ScheduledFuture<?> pending;

    Ticker(TaskScheduler scheduler, Runnable task, Cadence cadence, Trigger trigger,
            ClusterClock clock) {
        this.scheduler = scheduler;
        this.task = task;
        this.cadence = cadence;
        this.trigger = trigger;
        this.clock = clock;
    }

    void submit(Tick next) {
        lock.lock();
        try {
            if (!isCancelled()) {
                previous = tick == null ? next : tick;
                tick = next;
                pending = scheduler.schedule(this, next.moment(clock).plus(lead()));
            }
        } finally {
            lock.unlock();
        }
    }

    @Override
    public void run() {
        boolean hasFailed = true;
        try {
            tick.run(task);
            hasFailed = false;
        } finally {
            try {
                submit(next(hasFailed));
            } catch (RejectedExecutionException shutDown) {
                cancel(false);
            }
        }
    }

    private Tick next(boolean hasFailed) {
        Instant last = tick.moment(clock);
        if (!(cadence instanceof Interval interval)) {
            return new Tick(Tick.Kind.DUE, trigger.nextExecution(
                new SimpleTriggerContext(last, last, Instant.now().minus(lead()))));
        }
        // An asynchronous call reports its result only after this method has run.
        Instant due = Stream.of(tick.nextDue, previous.nextDue)
            .filter(time -> time != null && time.isAfter(last)).findFirst().orElse(null);
        if (due == null && interval.period().compareTo(RECHECK) > 0) {
            return new Tick(Tick.Kind.FIRST, Instant.now().plus(RECHECK));
        }
        Duration backlog = interval.period().multipliedBy(hasFailed ? 0 : BACKLOG_MAX);
        return new Tick(Tick.Kind.DUE, Collections.max(List.of(clock.now().minus(backlog),
            due != null ? due : last.plus(interval.period()))));
    }

    /** A cron job may read the local date, so both clocks must have reached its moment. */
    private Duration lead() {
        Duration lead = clock.offset().negated();
        return trigger != null && lead.isNegative() ? Duration.ZERO : lead;
    }

    @Override
    public boolean cancel(boolean interrupts) {
        lock.lock();
        try {
            pending.cancel(interrupts);
            return super.cancel(interrupts);
        } finally {
            lock.unlock();
        }
    }

    @Override
    public String getQualifier() {
        return task instanceof SchedulingAwareRunnable aware ? aware.getQualifier() : null;
    }

    @Override
    public long getDelay(TimeUnit unit) {
        return pending.getDelay(unit);
    }

    @Override
    public int compareTo(Delayed other) {
        return pending.compareTo(other);
    }

    @Override
    public String toString() {
        return task.toString();
    }
}
