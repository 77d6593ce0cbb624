package lockkeeper.spring;

import java.time.Duration;
import java.time.Instant;
import java.time.ZoneOffset;
import java.time.temporal.ChronoUnit;
import lockkeeper.Schedule;

/**
 * A fixed rate or delay. It counts from the latest run of any instance, so that a restart neither
 * adds nor postpones a run.
 *
 * @param isDelay whether the period counts from the end of that run, instead of from its time
 */
record Interval(Duration period, boolean isDelay) implements Cadence {
    /** Periods beyond this, such as {@code Long.MAX_VALUE}, are an idiom for "at startup". */
    private static final Duration PERIOD_MAX = Duration.ofDays(400);

    Interval {
        if (period.toSeconds() < 1 || period.compareTo(PERIOD_MAX) > 0) {
            throw new IllegalArgumentException("the period must be between 1 s and 400 days; "
                + "otherwise use @WithLock(skipIfBusy = true), which only prevents overlaps");
        }
        period = period.truncatedTo(ChronoUnit.MILLIS);
    }

    @Override
    public Schedule scheduleAt(Instant time, Duration usualDuration) {
        Duration grace = isDelay ? GRACE.plus(usualDuration.multipliedBy(2)) : GRACE;
        Instant next = time.plus(period);
        return Schedule.ofTimes((isDelay ? "fixed delay " : "fixed rate ") + period, ZoneOffset.UTC,
            timeBefore(time), time, next, next.plus(period).plus(grace))
            .withStartDelay(grace).withSelfRepair(true);
    }

    @Override
    public Instant timeBefore(Instant moment) {
        return moment.minus(period);
    }
}
