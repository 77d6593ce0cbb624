package lockkeeper;

import java.nio.charset.StandardCharsets;
import java.time.Duration;
import java.time.Instant;
import java.time.LocalDate;
import java.time.LocalDateTime;
import java.time.LocalTime;
import java.time.ZoneId;
import java.time.ZoneOffset;
import java.time.zone.ZoneOffsetTransition;
import java.time.zone.ZoneRules;
import java.time.zone.ZoneRulesProvider;
import java.util.Arrays;
import java.util.Objects;
import java.util.Optional;
import java.util.function.LongConsumer;
import java.util.regex.Pattern;
import java.util.stream.Collectors;
import java.util.stream.LongStream;

/**
 * A calendar schedule with a time zone, for run-once jobs. Instances are immutable.
 *
 * <p>The syntax is that of crontab(5): five fields, or a name such as {@code @daily}. If both day
 * fields are restricted, a day matches if either field does. {@code L} is the last day of the
 * month, {@code 5L} its last Friday and {@code fri#1} its first. A single second may precede the
 * five fields.
 *
 * <p>At a daylight saving change, a fixed time that does not exist becomes the first instant after
 * the gap, and a fixed time that is repeated means its first occurrence. If the minute or the hour
 * starts with {@code *}, the schedule follows the clock, so it also matches in the repeated hour.
 *
 * <p>An expression that starts with {@code kubernetes:}, or that only Kubernetes accepts, follows
 * the rules of a CronJob instead. After {@code systemd:}, it is the {@code OnCalendar=} expression
 * of a timer, which omits a time that does not exist, and runs a repeated time once.
 */
public final class Schedule {
    // These limits and the algorithms below must match the Rust client. If two clients compute
    // different times, a job can run twice. Both are tested with testdata/schedules.txt.
    private static final int EXPRESSION_BYTES_MAX = 400;
    private static final long EARLY_MS_MAX = 30_000;
    private static final long HOUR_MS = 3_600_000;
    private static final long DAY_MS = 24 * HOUR_MS;
    private static final long WEEK_MS = 7 * DAY_MS;
    /** A leap day falls on a given weekday only every 28 to 40 years. */
    private static final long SEARCH_MS_MAX = DAY_MS << 16;
    /** Schedules are equivalent if they agree for this many weeks, or on COMPARED_MAX times. */
    private static final int COMPARED_WEEKS = 58;
    private static final int COMPARED_MAX = 20_000;

    private static final long WALL_MS_MAX = Instant.parse("9000-01-01T00:00:00Z").toEpochMilli();
    private static final Pattern WHITESPACE = Pattern.compile("\\p{IsWhite_Space}+");

    private final String expression;
    private final ZoneId zone;
    private final String zoneName;
    private final ZoneRules rules;
    /** Exactly one of these two is null. */
    private final CalendarExpression calendar;
    private final Times given;
    private final long startDelayMs;
    private final boolean isSelfRepairing;

    /** The scheduled time of a call and its neighbours, in milliseconds since the Unix epoch. */
    record Times(long previousMs, long atMs, long nextMs, long afterNextMs) { }

    private Schedule(String expression, ZoneId zone, long startDelayMs, boolean isSelfRepairing,
            Times given) {
        this.isSelfRepairing = isSelfRepairing;
        this.given = given;
        this.startDelayMs = startDelayMs;
        this.expression = expression;
        this.zone = zone;
        this.zoneName = ianaName(zone);
        this.rules = zone.getRules();
        if (given != null) {
            this.calendar = null;
        } else if (SystemdExpression.hasPrefix(expression)) {
            this.calendar = new SystemdExpression(expression, zoneName);
        } else {
            this.calendar = new CronExpression(expression);
        }
    }

    /**
     * Parses a schedule.
     *
     * @param expression a crontab expression, such as {@code 0 3 * * *}
     * @param zone a region such as {@code Europe/Berlin}, or an offset of whole hours
     * @return the schedule
     * @throws IllegalArgumentException if the expression is invalid or never matches, or if the
     *     zone has no IANA name
     */
    public static Schedule parse(String expression, ZoneId zone) {
        Objects.requireNonNull(expression, "expression");
        Objects.requireNonNull(zone, "zone");
        if (expression.getBytes(StandardCharsets.UTF_8).length > EXPRESSION_BYTES_MAX) {
            throw new IllegalArgumentException(
                    "a schedule can be at most " + EXPRESSION_BYTES_MAX + " bytes");
        }
        String normalized = WHITESPACE.splitAsStream(expression)
                .filter(field -> !field.isEmpty())
                .collect(Collectors.joining(" "));
        try {
            return new Schedule(normalized, zone, 0, false, null);
        } catch (IllegalArgumentException e) {
            throw new IllegalArgumentException(
                    "invalid schedule \"" + normalized + "\": " + e.getMessage(), e);
        }
    }

    /**
     * Describes one time of a schedule that the caller evaluates itself, because crontab syntax
     * cannot express it. Every call with the returned schedule belongs to {@code at}. Only the
     * Spring starter's schedules of this kind can be paused, because other hosts know their times.
     *
     * @param label the text that identifies the schedule in the key's record
     * @param zone the zone that is stored with the label
     * @param previous the preceding time
     * @param at the scheduled time
     * @param next the following time
     * @param afterNext the time after that, which limits the start delay
     * @return the schedule
     */
    public static Schedule ofTimes(String label, ZoneId zone, Instant previous, Instant at,
            Instant next, Instant afterNext) {
        return new Schedule(Requests.checked("the label", label), zone, 0, false, new Times(
                previous.toEpochMilli(), at.toEpochMilli(), next.toEpochMilli(),
                afterNext.toEpochMilli()));
    }

    /**
     * Declares that calls start up to {@code delay} after their scheduled time.
     *
     * @param delay how much later the job becomes overdue. It must not reach the next time.
     * @return a schedule with the same times
     */
    public Schedule withStartDelay(Duration delay) {
        if (delay.isNegative()) {
            throw new IllegalArgumentException("the start delay cannot be negative: " + delay);
        }
        return new Schedule(expression, zone, delay.toMillis(), isSelfRepairing, given);
    }

    /**
     * Declares whether a completed run repairs all earlier times, as for a job that refreshes a
     * cache. Otherwise, a failed or missed time is reported until it is repaired.
     *
     * @param isSelfRepairing the declaration
     * @return a schedule with the same times
     */
    public Schedule withSelfRepair(boolean isSelfRepairing) {
        return new Schedule(expression, zone, startDelayMs, isSelfRepairing, given);
    }

    boolean isSelfRepairing() {
        return isSelfRepairing;
    }

    /**
     * Returns the schedule in the syntax of its dialect.
     *
     * @return the expression, with single spaces between its fields
     */
    public String expression() {
        return expression;
    }

    /**
     * Returns the zone in which the expression is interpreted.
     *
     * @return the time zone
     */
    public ZoneId zone() {
        return zone;
    }

    /**
     * Returns the scheduled time that a call belongs to if it starts at {@code started}. Pass the
     * same moment to {@link OnceRequest#startedAt}.
     *
     * @param started the start of the call
     * @return the latest scheduled time at or before that moment. A call may start early by 30 s,
     *     or by 10% of the gap before the scheduled time if that is less.
     * @throws IllegalArgumentException if the schedule has no times around that moment
     */
    public Instant timeOf(Instant started) {
        return Instant.ofEpochMilli(timesAt(started.toEpochMilli()).atMs());
    }

    @Override
    public String toString() {
        return "\"" + expression + "\" (" + zoneName + ")";
    }

    /** Returns the parsed expression, or null if the caller evaluates the schedule itself. */
    CalendarExpression calendar() {
        return calendar;
    }

    /** Returns the earliest start of a call that belongs to the scheduled time {@code atMs}. */
    static long earliestMs(long previousMs, long atMs) {
        return atMs - Math.min(EARLY_MS_MAX, (atMs - previousMs) / 10);
    }

    long startDelayMs() {
        return startDelayMs;
    }

    /** Returns the zone's IANA name, which is stored with the key for other clients. */
    String zoneName() {
        return zoneName;
    }

    /**
     * Returns the scheduled time of a call that starts at {@code wallMs}, and its neighbours.
     *
     * @throws IllegalArgumentException if the schedule has no times around {@code wallMs}
     */
    Times timesAt(long wallMs) {
        return search(wallMs).orElseThrow(() -> new IllegalArgumentException(
                "the schedule " + this + " has no times around " + Instant.ofEpochMilli(wallMs)));
    }

    /**
     * Returns whether a stored schedule has the same times as this one from {@code wallMs} on. A
     * zone that this JVM does not know is assumed to be this schedule's zone. The servers detect a
     * wrong assumption from the scheduled times.
     */
    boolean isEquivalentTo(String otherExpression, String otherZone, long wallMs) {
        if (given != null) {
            return false;
        }
        Schedule other;
        try {
            other = parse(otherExpression, isRegion(otherZone) ? ZoneId.of(otherZone) : zone);
        } catch (IllegalArgumentException e) {
            return false;
        }
        int compared = 0;
        for (int week = 0; week < COMPARED_WEEKS && compared < COMPARED_MAX; week++) {
            long startMs = wallMs + week * WEEK_MS;
            long[] times = between(startMs, startMs + WEEK_MS);
            if (!Arrays.equals(times, other.between(startMs, startMs + WEEK_MS))) {
                return false;
            }
            compared += times.length;
        }
        return search(wallMs).map(Times::nextMs).equals(other.search(wallMs).map(Times::nextMs));
    }

    private Optional<Times> search(long wallMs) {
        if (given != null) {
            return Optional.of(given);
        }
        if (wallMs < 0 || wallMs > WALL_MS_MAX) {
            return Optional.empty();
        }
        long[] times = LongStream.concat(
                Arrays.stream(nearest(wallMs, -1, 2)), Arrays.stream(nearest(wallMs + 1, 1, 3)))
                .sorted().toArray();
        if (times.length < 5) {
            return Optional.empty();
        }
        int at = wallMs >= earliestMs(times[1], times[2]) ? 2 : 1;
        return Optional.of(new Times(times[at - 1], times[at], times[at + 1], times[at + 2]));
    }

    /**
     * Returns up to {@code count} times from {@code fromMs} on, in the direction 1 or -1. It
     * expands at most a week at a time, so that its cost is bounded for frequent schedules too.
     */
    private long[] nearest(long fromMs, int direction, int count) {
        long lastMs = direction < 0 ? Math.min(fromMs, SEARCH_MS_MAX) : SEARCH_MS_MAX;
        long[] found = new long[count];
        int size = 0;
        long nearMs = 0;
        while (nearMs <= lastMs && size < count) {
            long farMs = Math.min(lastMs, nearMs + Math.min(WEEK_MS, HOUR_MS + 8 * nearMs));
            long[] times = direction < 0
                    ? between(fromMs - farMs, fromMs - nearMs)
                    : between(fromMs + nearMs, fromMs + farMs);
            for (int i = 0; i < times.length && size < count; i++) {
                found[size++] = times[direction < 0 ? times.length - 1 - i : i];
            }
            nearMs = farMs + 1;
        }
        return Arrays.copyOf(found, size);
    }

    /** Returns the scheduled times from {@code startMs} up to and including {@code endMs}. */
    private long[] between(long startMs, long endMs) {
        // A change of the offset can move a time to a neighbouring day.
        LocalDate first = LocalDate.ofInstant(Instant.ofEpochMilli(startMs), zone).minusDays(1);
        LocalDate last = LocalDate.ofInstant(Instant.ofEpochMilli(endMs), zone).plusDays(1);
        LongStream.Builder seconds = LongStream.builder();
        for (LocalDate date = first; !date.isAfter(last); date = date.plusDays(1)) {
            for (LocalTime time : calendar.timesOn(date)) {
                addInstants(date.atTime(time), seconds);
            }
        }
        return seconds.build().map(second -> second * 1000)
                .filter(ms -> startMs <= ms && ms <= endMs).sorted().distinct().toArray();
    }

    /** Adds the epoch seconds at which cron starts a job for a time on the wall clock. */
    private void addInstants(LocalDateTime time, LongConsumer seconds) {
        ZoneOffsetTransition change = rules.getTransition(time);
        if (change == null) {
            seconds.accept(time.toEpochSecond(rules.getOffset(time)));
        } else if (change.isOverlap()) {
            seconds.accept(time.toEpochSecond(change.getOffsetBefore()));
            if (calendar.runsTwiceInOverlap()) {
                seconds.accept(time.toEpochSecond(change.getOffsetAfter()));
            }
        } else if (calendar.runsAfterGap()) {
            seconds.accept(change.toEpochSecond());
        }
    }

    private static boolean isRegion(String name) {
        return ZoneRulesProvider.getAvailableZoneIds().contains(name);
    }

    /** Clients in other languages do not understand Java's offset IDs, such as Z or UTC+02:00. */
    private static String ianaName(ZoneId zone) {
        if (isRegion(zone.getId())) {
            return zone.getId();
        }
        if (zone.normalized() instanceof ZoneOffset offset
                && offset.getTotalSeconds() % 3600 == 0) {
            // The IANA names have the opposite sign.
            int hours = -offset.getTotalSeconds() / 3600;
            String name = hours == 0 ? "UTC" : "Etc/GMT" + (hours > 0 ? "+" : "") + hours;
            if (isRegion(name)) {
                return name;
            }
        }
        throw new IllegalArgumentException(
                "the time zone " + zone + " has no IANA name: use a region such as Asia/Kolkata");
    }
}
