package lockkeeper.spring;

import java.time.Duration;
import java.time.Instant;
import java.time.ZoneId;
import java.time.temporal.ChronoUnit;
import java.util.function.Function;
import java.util.stream.Stream;
import lockkeeper.Schedule;
import org.springframework.boot.convert.DurationStyle;
import org.springframework.scheduling.annotation.Scheduled;
import org.springframework.util.StringUtils;

/**
 * The times at which a job is due. A <em>moment</em> is when a call is planned, and a
 * <em>time</em> identifies a run. Both are on the {@link ClusterClock}.
 */
sealed interface Cadence permits Cadence.Cron, Interval {
    /** How late a run may start before it is overdue, if 10% of its period would be too strict. */
    Duration GRACE = Duration.ofMinutes(1);

    /** A cadence whose times do not depend on earlier runs. */
    sealed interface Cron extends Cadence permits SpringCron, ExtendedCron {
        /** Returns the time that a call at {@code moment} belongs to. */
        Instant timeOf(Instant moment);
    }

    /** Returns the schedule to store with the run for {@code time}. */
    Schedule scheduleAt(Instant time, Duration usualDuration);

    /** Returns the time before that of the call at {@code moment}. */
    Instant timeBefore(Instant moment);

    /** Returns null if the annotation disables the schedule. */
    static Cadence of(Scheduled scheduled, boolean isAsync, Function<String, String> values) {
        String expression = values.apply(scheduled.cron());
        if (Scheduled.CRON_DISABLED.equals(expression)) {
            return null;
        }
        if (StringUtils.hasText(expression)) {
            String zone = values.apply(scheduled.zone());
            return cron(expression, StringUtils.hasText(zone)
                ? StringUtils.parseTimeZoneString(zone).toZoneId() : ZoneId.systemDefault());
        }
        ChronoUnit unit = scheduled.timeUnit().toChronoUnit();
        Duration rate =
            period(scheduled.fixedRate(), values.apply(scheduled.fixedRateString()), unit);
        Duration delay =
            period(scheduled.fixedDelay(), values.apply(scheduled.fixedDelayString()), unit);
        if (rate.isNegative() && delay.isNegative()) {
            throw new IllegalArgumentException("@Scheduled needs cron, fixedRate or fixedDelay");
        }
        // Spring does not wait for an asynchronous method, so its delay counts from the start.
        return rate.isNegative() ? new Interval(delay, !isAsync) : new Interval(rate, false);
    }

    /** Prefers crontab syntax, which the command line and the other clients can evaluate too. */
    static Cron cron(String expression, ZoneId zone) {
        try {
            return SpringCron.parse(expression, zone);
        } catch (IllegalArgumentException notCrontab) {
            return ExtendedCron.parse(expression, zone);
        }
    }

    /** Returns false for the stored expressions whose times are the same in all zones. */
    static boolean dependsOnZone(String expression) {
        return !expression.matches("fixed .*|spring: \\S+( [*?]){5}");
    }

    private static Duration period(long amount, String text, ChronoUnit unit) {
        if (!StringUtils.hasText(text)) {
            return Duration.of(amount, unit);
        }
        // Spring also accepts a sum, such as 1h30m.
        return Stream.of(text.strip().split(text.matches("(?i)\\s*P.*") ? "$"
                : "(?<=[a-z])\\s*(?=[0-9])"))
            .map(part -> DurationStyle.detectAndParse(part, unit))
            .reduce(Duration.ZERO, Duration::plus);
    }
}
