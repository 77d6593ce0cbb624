package lockkeeper;

import java.time.Duration;
import java.time.Instant;
import java.time.format.DateTimeFormatter;
import java.util.Locale;
import java.util.Optional;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;

/**
 * A call with its scheduled time, and the checks that its start fits its schedule. They must match
 * the Rust client. Both are tested with testdata/schedule-calls.txt.
 */
record ScheduledCall(Schedule schedule, long startedMs, Schedule.Times times) {
    /** A call that starts this long after its start delay was probably not started on schedule. */
    private static final long LATE_MS = 300_000;
    private static final DateTimeFormatter LOCAL_TIME =
        DateTimeFormatter.ofPattern("uuuu-MM-dd HH:mm z", Locale.ROOT);

    private static final int LOGGED_MAX = 1_024;
    /** The recent warnings. A program that polls a job must not flood its log. */
    private static final Set<String> LOGGED = ConcurrentHashMap.newKeySet();

    ScheduledCall(Schedule schedule, long startedMs) {
        this(schedule, startedMs, schedule.timesAt(startedMs));
    }

    /** Returns whether a stored schedule is written differently, but has the same times. */
    boolean isOtherSpellingOf(String expression, String zone) {
        return !(expression.equals(schedule.expression()) && zone.equals(schedule.zoneName()))
            && schedule.isEquivalentTo(expression, zone, times.atMs());
    }

    /** Returns the error for a late call that starts nearer to the next time than to its own. */
    Optional<RefusedException> refusal() {
        if (schedule.calendar() == null || !isLate()
                || startedMs - times.atMs() <= times.nextMs() - startedMs) {
            return Optional.empty();
        }

        String check = schedule.calendar() instanceof CronExpression cron
            && otherDialect().isPresent() ? "the " + cron.otherDialect() + " dialect, or " : "";
        return Optional.of(RefusedException.lateCall("this call started nearer to the next "
            + "scheduled time " + localTime(times.nextMs()) + " than to its own time "
            + localTime(times.atMs()) + ". Check whether the scheduler uses " + check
            + "another schedule or zone than " + schedule + ". If it delays its calls, declare the "
            + "start delay (--start-delay). To run a missed time, use `lockkeeper once retry`"));
    }

    /** Logs the call's warning, if any. A time that the caller has chosen is not checked. */
    void warn(String name, boolean isReplay) {
        if (schedule.calendar() == null) {
            return;
        }
        (isReplay ? replayWarning() : runWarning()).ifPresent(problem -> {
            String text = name + ": this call belongs to the time "
                + Instant.ofEpochMilli(times.atMs()) + " of " + schedule + ", but " + problem;
            if (LOGGED.size() >= LOGGED_MAX) {
                LOGGED.clear();
            }
            if (LOGGED.add(text)) {
                Background.logNow(System.Logger.Level.WARNING, text);
            }
        });
    }

    private Optional<String> runWarning() {
        Instant next = Instant.ofEpochMilli(times.nextMs());
        if (schedule.startDelayMs() > times.nextMs() - times.atMs()) {
            return Optional.of("its start delay ends after the next time " + next
                + ", so runs can be skipped; shorten the delay");
        }
        return isLate() ? otherDialect() : Optional.empty();
    }

    private Optional<String> replayWarning() {
        return isLate()
            ? Optional.of(otherDialect().orElse("it started late and ran nothing; check that the "
                + "scheduler uses this schedule and zone, or declare its start delay"))
            : Optional.empty();
    }

    private String localTime(long ms) {
        return LOCAL_TIME.format(Instant.ofEpochMilli(ms).atZone(schedule.zone()));
    }

    private boolean isLate() {
        return startedMs - times.atMs() - LATE_MS > schedule.startDelayMs();
    }

    /** Checks whether a late call is on time in the other dialect. */
    private Optional<String> otherDialect() {
        if (!(schedule.calendar() instanceof CronExpression cron)) {
            return Optional.empty();
        }

        String dialect = cron.otherDialect();
        ScheduledCall other;
        try {
            other = new ScheduledCall(
                Schedule.parse(dialect + ": " + cron.text(), schedule.zone())
                    .withStartDelay(Duration.ofMillis(schedule.startDelayMs())), startedMs);
        } catch (IllegalArgumentException invalidInThatDialect) {
            return Optional.empty();
        }
        return other.isLate() ? Optional.empty() : Optional.of("it started at the time "
            + Instant.ofEpochMilli(other.times.atMs()) + " of the " + dialect + " dialect, which "
            + "gets no run; if that scheduler starts the job, begin the expression with \""
            + dialect + ":\", and store it with `lockkeeper once set-schedule`");
    }
}
