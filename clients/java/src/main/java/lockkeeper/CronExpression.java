package lockkeeper;

import java.time.LocalDate;
import java.time.LocalTime;
import java.time.Month;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.BitSet;
import java.util.List;
import java.util.Locale;
import java.util.regex.Matcher;
import java.util.regex.Pattern;
import java.util.stream.Stream;

/** The dates and wall-clock times that a crontab expression matches, without a time zone. */
final class CronExpression implements CalendarExpression {
    private static final Pattern DIALECT = Pattern.compile("^(KUBERNETES|CRON|CRONIE|DEBIAN): ?");
    private static final Pattern SECOND = Pattern.compile("[0-5]?[0-9]");

    private final List<LocalTime> times = new ArrayList<>();
    private final BitSet days;
    private final BitSet months;
    private final BitSet weekdays;
    /** Whether a date must match both day fields, because one of them is unrestricted. */
    private final boolean needsBothDays;
    private final boolean followsClock;
    private final boolean isKubernetes;
    /** The fields, without a prefix. */
    private final String text;

    /** Parses an expression whose fields are separated by single spaces. */
    CronExpression(String expression) {
        Matcher prefix = DIALECT.matcher(expression.toUpperCase(Locale.ROOT));
        String dialect = prefix.lookingAt() ? prefix.group(1) : null;
        text = expand(prefix.replaceFirst(""));
        isKubernetes = dialect == null
                ? Stream.of(text.split("[ ,]", -1)).anyMatch(CronField::isOfKubernetes)
                : "KUBERNETES".equals(dialect);
        String[] all = text.split(" ");
        boolean hasSecond = all.length == CronField.values().length + 1;
        if (!hasSecond && all.length != CronField.values().length) {
            throw new IllegalArgumentException("expected five fields (minute, hour, day of month, "
                    + "month, day of week), a second and those five, or a name such as @daily; "
                    + "begin the OnCalendar= expression of a timer with \"systemd:\"");
        }
        String[] fields = Arrays.copyOfRange(all, hasSecond ? 1 : 0, all.length);
        int second = hasSecond ? second(all[0], fields) : 0;
        BitSet minutes = CronField.MINUTE.parse(fields[0], isKubernetes);
        CronField.HOUR.parse(fields[1], isKubernetes).stream().forEach(hour -> minutes.stream()
                .forEach(minute -> times.add(LocalTime.of(hour, minute, second))));
        days = CronField.DAY.parse(fields[2], isKubernetes);
        months = CronField.MONTH.parse(fields[3], isKubernetes);
        weekdays = CronField.WEEKDAY.parse(fields[4], isKubernetes);
        needsBothDays = isStar(fields[2], isKubernetes) || isStar(fields[4], isKubernetes);
        followsClock = isKubernetes || fields[0].startsWith("*") || fields[1].startsWith("*");
        int firstDay = days.get(CronField.LAST_DAY) ? 1 : days.nextSetBit(0);
        if (needsBothDays && months.stream().allMatch(it -> Month.of(it).maxLength() < firstDay)) {
            throw new IllegalArgumentException("none of its months has such a day");
        }
    }

    /** Parses a second, unless schedulers disagree about the five fields that follow it. */
    private static int second(String text, String[] fields) {
        if (!SECOND.matcher(text).matches()) {
            throw new IllegalArgumentException(
                    "the first of six fields must be a single second (0-59), not \"" + text + "\"");
        }
        if ((fields[0] + fields[1] + fields[3]).contains("?")) {
            throw new IllegalArgumentException("six fields start with the second, and only their "
                    + "day fields accept ?; omit a year");
        }
        if (fields[4].contains("/") || (fields[2] + fields[4]).contains("?")
                && fields[4].replaceAll("#[0-9]+", "").matches(".*[0-9].*")) {
            throw new IllegalArgumentException(
                    "Quartz, Spring and crontab count weekdays differently; use names such as FRI");
        }
        if (!fields[2].matches("[*?]") && !fields[4].matches("[*?]")) {
            throw new IllegalArgumentException("with six fields, schedulers combine the day fields "
                    + "differently; restrict only one, as in FRI#1 for the first Friday");
        }
        return Integer.parseInt(text);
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

    @Override
    public List<LocalTime> timesOn(LocalDate date) {
        int day = date.getDayOfMonth();
        int weekday = date.getDayOfWeek().getValue();
        int daysLeft = date.lengthOfMonth() - day;
        boolean isDay = days.get(day) || daysLeft == 0 && days.get(CronField.LAST_DAY);
        boolean isWeekday = weekdays.get(weekday % 7)
                || weekdays.get(CronField.inWeek(weekday, (day + 6) / 7))
                || daysLeft < 7 && weekdays.get(CronField.inWeek(weekday, CronField.LAST_WEEK));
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

    @Override
    public boolean runsAfterGap() {
        return !followsClock;
    }

    @Override
    public boolean runsTwiceInOverlap() {
        return followsClock;
    }
}
