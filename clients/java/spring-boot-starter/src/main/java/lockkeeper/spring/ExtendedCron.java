package lockkeeper.spring;

import java.time.Duration;
import java.time.Instant;
import java.time.ZoneId;
import java.time.ZoneOffset;
import java.time.ZonedDateTime;
import lockkeeper.Schedule;
import org.springframework.scheduling.support.CronExpression;

/** An expression that crontab syntax cannot express, such as one with several times a minute. */
record ExtendedCron(CronExpression expression, ZoneId zone) implements Cadence.Cron {
    /** About 68 years, which covers a leap day on a given weekday. */
    private static final long SEARCH_SECONDS_MAX = 1L << 31;

    static ExtendedCron parse(String expression, ZoneId zone) {
        String text = expression.strip().replaceAll("\\s+", " ");
        var cron = new ExtendedCron(CronExpression.parse(text),
            Cadence.dependsOnZone("spring: " + text) ? zone : ZoneOffset.UTC);
        cron.scheduleAt(cron.timeOf(Instant.now()), Duration.ZERO);
        return cron;
    }

    /** Spring only searches forwards, so this bisects the start of its search. */
    @Override
    public Instant timeOf(Instant moment) {
        long span = 1;
        while (next(moment.minusSeconds(span)).isAfter(moment) && span < SEARCH_SECONDS_MAX) {
            span *= 2;
        }
        Instant from = moment.minusSeconds(span);
        for (long step = span / 2; step > 0; step /= 2) {
            from = next(from.plusSeconds(step)).isAfter(moment) ? from : from.plusSeconds(step);
        }
        return next(from);
    }

    @Override
    public Schedule scheduleAt(Instant time, Duration usualDuration) {
        Instant next = next(time);
        return Schedule.ofTimes("spring: " + expression, zone, timeBefore(time), time, next,
            next(next.plus(GRACE))).withStartDelay(GRACE);
    }

    @Override
    public Instant timeBefore(Instant moment) {
        return timeOf(moment.minusSeconds(1));
    }

    private Instant next(Instant after) {
        ZonedDateTime next = expression.next(after.atZone(zone));
        if (next == null) {
            throw new IllegalArgumentException("the expression " + expression + " never matches");
        }
        return next.toInstant();
    }
}
