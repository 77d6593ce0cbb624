package lockkeeper.spring;

import java.time.Duration;
import java.time.Instant;
import java.time.LocalDateTime;
import java.time.ZoneId;
import java.time.temporal.ChronoField;
import java.util.ArrayList;
import java.util.List;
import java.util.Locale;
import java.util.Map;
import java.util.SortedSet;
import java.util.TreeSet;
import java.util.regex.Pattern;
import java.util.stream.Collectors;
import java.util.stream.Stream;
import lockkeeper.Schedule;
import org.springframework.scheduling.support.CronExpression;

/**
 * Translates the expression of {@code @Scheduled} to a {@link Schedule}. Spring itself evaluates
 * each field, so its syntax needs no second parser.
 *
 * @param seconds how long after each time of {@code schedule} Spring starts the method
 */
record SpringCron(Schedule schedule, int seconds) implements Cadence.Cron {
    private static final Map<String, String> MACROS = Map.of("@YEARLY", "0 0 0 1 1 *",
        "@ANNUALLY", "0 0 0 1 1 *", "@MONTHLY", "0 0 0 1 * *", "@WEEKLY", "0 0 0 * * 0",
        "@DAILY", "0 0 0 * * *", "@MIDNIGHT", "0 0 0 * * *", "@HOURLY", "0 0 * * * *");
    private static final Pattern QUARTZ = Pattern.compile("(?<!JU)L|W(?!ED)|#");
    /** A list entry that counts from either end of the month. */
    private static final Pattern RELATIVE = Pattern.compile("L|([0-7]|[A-Z]{3})(L|#[1-5])");
    /** The expression whose other fields do not restrict the field at the same index. */
    private static final List<String> PROBES = List.of("%s * * * * *", "0 %s * * * *",
        "0 0 %s * * *", "0 0 0 %s * *", "0 0 0 1 %s *", "0 0 0 * * %s");
    private static final List<ChronoField> FIELDS = List.of(ChronoField.SECOND_OF_MINUTE,
        ChronoField.MINUTE_OF_HOUR, ChronoField.HOUR_OF_DAY, ChronoField.DAY_OF_MONTH,
        ChronoField.MONTH_OF_YEAR, ChronoField.DAY_OF_WEEK);

    /** Throws {@link IllegalArgumentException} if the times cannot be expressed as a schedule. */
    static SpringCron parse(String expression, ZoneId zone) {
        CronExpression.parse(expression);
        String text = expression.strip().toUpperCase(Locale.ROOT);
        String[] fields = MACROS.getOrDefault(text, text).split(" +");
        SortedSet<Integer> seconds = values(0, fields[0]);
        if (seconds.size() > 1) {
            throw new IllegalArgumentException("crontab syntax has no seconds");
        }
        List<String> crontab = new ArrayList<>();
        for (int index = 1; index < fields.length; index++) {
            crontab.add(translate(index, fields[index]));
        }
        if (!crontab.get(2).equals("*") && !crontab.get(4).equals("*")) {
            throw new IllegalArgumentException(
                "restricting both the day of month and the day of week is not supported");
        }
        // Like Spring, the Kubernetes dialect omits a skipped time and repeats a repeated one.
        // Instances of 0.4.0 give the times of relative days a second, and other times none. A
        // rolling deployment would run a time twice if the instances disagreed about that.
        int second = seconds.first();
        int delay = QUARTZ.matcher(String.join(" ", fields)).find() ? 0 : second;
        String prefix = delay == second ? "kubernetes: " : "kubernetes: " + second + " ";
        Schedule schedule = Schedule.parse(prefix + String.join(" ", crontab), zone);
        return new SpringCron(schedule.withStartDelay(Duration.ofSeconds(delay)), delay);
    }

    private static String translate(int index, String field) {
        Map<Boolean, List<String>> byKind = Stream.of(field.split(","))
            .collect(Collectors.partitioningBy(entry -> RELATIVE.matcher(entry).matches()));
        List<String> entries = new ArrayList<>(byKind.get(true));
        String plain = String.join(",", byKind.get(false));
        if (QUARTZ.matcher(plain).find()) {
            throw new IllegalArgumentException("W and offsets from L are not supported");
        }
        if (!plain.isEmpty()) {
            entries.add(0, format(FIELDS.get(index), values(index, plain)));
        }
        return entries.contains("*") ? "*" : String.join(",", entries);
    }

    /** Returns the moment that determines the scheduled time of a call at {@code now}. */
    Instant startOf(Instant now) {
        return now.minusSeconds(seconds);
    }

    @Override
    public Instant timeOf(Instant moment) {
        return schedule.timeOf(startOf(moment));
    }

    @Override
    public Schedule scheduleAt(Instant time, Duration usualDuration) {
        return schedule;
    }

    @Override
    public Instant timeBefore(Instant moment) {
        return timeOf(moment.minus(Duration.ofMinutes(1)));
    }

    private static SortedSet<Integer> values(int index, String field) {
        CronExpression probe = CronExpression.parse(PROBES.get(index).formatted(field));
        SortedSet<Integer> values = new TreeSet<>();
        LocalDateTime time = probe.next(LocalDateTime.of(2000, 1, 1, 0, 0).minusSeconds(1));
        while (time != null && values.add(time.get(FIELDS.get(index)))) {
            time = probe.next(time);
        }
        return values;
    }

    private static String format(ChronoField field, SortedSet<Integer> values) {
        if (values.size() == field.range().getMaximum() - field.range().getMinimum() + 1) {
            return "*";
        }
        // Kubernetes accepts only 0 for Sunday.
        SortedSet<Integer> numbers = new TreeSet<>(values);
        if (field == ChronoField.DAY_OF_WEEK && numbers.remove(7)) {
            numbers.add(0);
        }
        List<String> ranges = new ArrayList<>();
        for (int first : numbers) {
            int last = first;
            while (numbers.contains(last + 1)) {
                last++;
            }
            if (!numbers.contains(first - 1)) {
                ranges.add(first == last ? Integer.toString(first) : first + "-" + last);
            }
        }
        return String.join(",", ranges);
    }
}
