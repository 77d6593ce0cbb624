package lockkeeper;

import java.time.LocalDate;
import java.time.LocalTime;
import java.time.Month;
import java.util.ArrayList;
import java.util.BitSet;
import java.util.List;
import java.util.Locale;
import java.util.regex.Matcher;
import java.util.regex.Pattern;
import java.util.stream.Stream;

/** The dates and wall-clock times that a crontab expression matches, without a time zone. */
final class CronExpression {
    private static final Pattern DIALECT = Pattern.compile("^(KUBERNETES|CRON|CRONIE|DEBIAN): ?");

    private final List<LocalTime> times = new ArrayList<>();
    private final BitSet days;
    private final BitSet months;
    private final BitSet weekdays;
    /** Whether a date must match both day fields, because one of them is unrestricted. */
    private final boolean needsBothDays;
    private final boolean followsClock;
    private final boolean isKubernetes;
    /** The five fields, without a prefix. */
    private final String text;

    /** Parses an expression whose fields are separated by single spaces. */
    CronExpression(String expression) {
        Matcher prefix = DIALECT.matcher(expression.toUpperCase(Locale.ROOT));
        String dialect = prefix.lookingAt() ? prefix.group(1) : null;
        text = expand(prefix.replaceFirst(""));
        isKubernetes = dialect == null
                ? Stream.of(text.split("[ ,]", -1)).anyMatch(CronField::isOfKubernetes)
                : "KUBERNETES".equals(dialect);
        String[] fields = text.split(" ");
        if (fields.length != CronField.values().length) {
            throw new IllegalArgumentException("expected five fields (minute, hour, day of month, "
                    + "month, day of week) without a seconds field, or a name such as @daily");
        }
        BitSet minutes = CronField.MINUTE.parse(fields[0], isKubernetes);
        CronField.HOUR.parse(fields[1], isKubernetes).stream().forEach(
                hour -> minutes.stream().forEach(minute -> times.add(LocalTime.of(hour, minute))));
        days = CronField.DAY.parse(fields[2], isKubernetes);
        months = CronField.MONTH.parse(fields[3], isKubernetes);
        weekdays = CronField.WEEKDAY.parse(fields[4], isKubernetes);
        needsBothDays = isStar(fields[2], isKubernetes) || isStar(fields[4], isKubernetes);
        followsClock = isKubernetes || fields[0].startsWith("*") || fields[1].startsWith("*");
        int firstDay = days.nextSetBit(0);
        if (needsBothDays && months.stream().allMatch(it -> Month.of(it).maxLength() < firstDay)) {
            throw new IllegalArgumentException("none of its months has such a day");
        }
    }

    /** Returns whether a day field counts as unrestricted. */
    private static boolean isStar(String field, boolean isKubernetes) {
        return isKubernetes
                ? Stream.of(field.split(",")).anyMatch(entry -> entry.matches("[*?](/0*1)?"))
                : field.startsWith("*");
    }

    private static String expand(String expression) {
        if (!expression.startsWith("@")) {
            return expression;
        }
        return switch (expression) {
            case "@HOURLY" -> "0 * * * *";
            case "@DAILY", "@MIDNIGHT" -> "0 0 * * *";
            case "@WEEKLY" -> "0 0 * * 0";
            case "@MONTHLY" -> "0 0 1 * *";
            case "@YEARLY", "@ANNUALLY" -> "0 0 1 1 *";
            default -> throw new IllegalArgumentException("the names are @hourly, @daily, "
                    + "@midnight, @weekly, @monthly, @yearly and @annually");
        };
    }

    /** Returns the matching wall-clock times of a date, in order. */
    List<LocalTime> timesOn(LocalDate date) {
        boolean isDay = days.get(date.getDayOfMonth());
        boolean isWeekday = weekdays.get(date.getDayOfWeek().getValue() % 7);
        boolean matches = needsBothDays ? isDay && isWeekday : isDay || isWeekday;
        return matches && months.get(date.getMonthValue()) ? times : List.of();
    }

    /** Returns the name of the dialect that this expression does not use. */
    String otherDialect() {
        return isKubernetes ? "cron" : "kubernetes";
    }

    String text() {
        return text;
    }

    /** Returns whether the times follow the wall clock through a daylight saving change. */
    boolean followsClock() {
        return followsClock;
    }
}
