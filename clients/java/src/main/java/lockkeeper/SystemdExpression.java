package lockkeeper;

import java.time.DayOfWeek;
import java.time.LocalDate;
import java.time.LocalTime;
import java.time.Month;
import java.util.ArrayList;
import java.util.BitSet;
import java.util.List;
import java.util.Locale;
import java.util.Objects;
import java.util.regex.Matcher;
import java.util.regex.Pattern;

/** The {@code OnCalendar=} expression of a systemd timer, as systemd.time(7) defines it. */
final class SystemdExpression implements CalendarExpression {
    private static final String PREFIX = "systemd:";
    private static final String FORM = "expected the value of OnCalendar=, such as daily, 03:00, "
            + "Mon..Fri 22:30 or *-*-01 04:00:00";

    /** The meaning of an abbreviation such as CET depends on the host, so it is not a zone here. */
    private static final Pattern ZONE = Pattern.compile(" (utc|[a-z][^ ]*/[^ ]*)$");
    /** Matches an expression with a space after each of its parts. */
    private static final Pattern PARTS = Pattern.compile("(?:(?<weekdays>[a-z][^ ]*) )?"
            + "(?:(?:(?<year>[^ :~-]+)-)?(?<month>[^ :~-]+)(?<mark>[-~])(?<day>[^ :~-]+) )?"
            + "(?:(?<hour>[^ :]+):(?<minute>[^ :]+)(?::(?<second>[^ :]+))? )?(?<rest>.*)");
    private static final Pattern ENTRY = Pattern.compile(
            "0*([0-9]{1,5})(?:\\.\\.0*([0-9]{1,5}))?(?:/0*([1-9][0-9]{0,4}))?");
    private static final int NUMBER_MAX = 65_535;

    private final List<LocalTime> times = new ArrayList<>();
    private final BitSet weekdays;
    private final BitSet months;
    private final BitSet days;
    /** Whether day 1 is the last day of the month, as after {@code ~}. */
    private final boolean isFromEnd;

    /** A numeric component of an expression. */
    private enum Component {
        MONTH("month", 1, 12),
        DAY("day", 1, 31),
        DAY_FROM_END("day after ~", 1, 28),
        HOUR("hour", 0, 23),
        MINUTE("minute", 0, 59);

        private final String label;
        private final int min;
        private final int max;

        Component(String label, int min, int max) {
            this.label = label;
            this.min = min;
            this.max = max;
        }

        BitSet parse(String text) {
            BitSet values = new BitSet();
            for (String entry : ("*".equals(text) ? min + ".." + max : text).split(",", -1)) {
                if (!add(entry, values)) {
                    throw new IllegalArgumentException("the " + label + " (" + min + "-" + max
                            + ") is \"" + text + "\": use *, values in that range, ascending "
                            + "ranges such as 1..5, or repetitions such as 3/2 and 1..5/2");
                }
            }
            return values;
        }

        /** Adds the values of a list entry. Returns false if systemd rejects it. */
        private boolean add(String entry, BitSet values) {
            Matcher parts = ENTRY.matcher(entry);
            if (!parts.matches()) {
                return false;
            }
            int first = Integer.parseInt(parts.group(1));
            int last = parts.group(2) == null ? first : Integer.parseInt(parts.group(2));
            int step = parts.group(3) == null ? 1 : Integer.parseInt(parts.group(3));

            // A repetition without an end must repeat at least once. After ~, it counts down.
            boolean isOpen = parts.group(2) == null && parts.group(3) != null;
            if (isOpen && this == DAY_FROM_END) {
                first = min + Math.floorMod(first - min, step);
            } else if (isOpen) {
                last = max;
            }
            if (last - first < (isOpen ? step : 0) || Math.max(last, step) > NUMBER_MAX
                    || first < min || last - (last - first) % step > max) {
                return false;
            }

            for (int value = first; value <= last; value += step) {
                values.set(value);
            }
            return true;
        }
    }

    /** Parses an expression that has the prefix, and whose parts are separated by single spaces. */
    SystemdExpression(String expression, String zoneName) {
        String text = expression.substring(PREFIX.length()).strip().toLowerCase(Locale.ROOT);
        Matcher zone = ZONE.matcher(text);
        if (zone.find() && !zone.group(1).equalsIgnoreCase(zoneName)) {
            throw new IllegalArgumentException("it names another zone than " + zoneName);
        }
        Matcher parts = PARTS.matcher(expand(zone.replaceFirst("")) + " ");
        checkForm(parts);

        weekdays = parseWeekdays(part(parts, "weekdays", "mon..sun"));
        months = Component.MONTH.parse(part(parts, "month", "*"));
        String day = part(parts, "day", "*");
        isFromEnd = "~".equals(parts.group("mark")) && !"*".equals(day);
        days = (isFromEnd ? Component.DAY_FROM_END : Component.DAY).parse(day);
        if (months.stream().allMatch(it -> Month.of(it).maxLength() < days.nextSetBit(0))) {
            throw new IllegalArgumentException("none of its months has such a day");
        }

        int second = Integer.parseInt(part(parts, "second", "0"));
        BitSet minutes = Component.MINUTE.parse(part(parts, "minute", "0"));
        Component.HOUR.parse(part(parts, "hour", "0")).stream().forEach(hour -> minutes.stream()
                .forEach(minute -> times.add(LocalTime.of(hour, minute, second))));
    }

    /** Returns whether an expression names this dialect. */
    static boolean hasPrefix(String expression) {
        return expression.regionMatches(true, 0, PREFIX, 0, PREFIX.length());
    }

    private static void checkForm(Matcher parts) {
        String rest = parts.matches() ? parts.group("rest") : " ";
        if (rest.matches("@[0-9]+ ")) {
            throw new IllegalArgumentException(
                    "a timestamp occurs only once; use a one-time key instead");
        }
        if (!rest.isEmpty()) {
            throw new IllegalArgumentException(rest.matches("[a-z].*")
                    ? "only a zone can follow, such as UTC or Europe/Berlin, and not its "
                            + "abbreviation"
                    : FORM);
        }
        if (!"*".equals(part(parts, "year", "*"))) {
            throw new IllegalArgumentException("a schedule cannot be limited to some years; use *");
        }
        if (!part(parts, "second", "0").matches("0*[0-5]?[0-9]")) {
            throw new IllegalArgumentException("the second must be a single whole number (0-59)");
        }
    }

    private static String part(Matcher parts, String name, String absent) {
        return Objects.requireNonNullElse(parts.group(name), absent);
    }

    private static String expand(String expression) {
        return switch (expression) {
            case "minutely" -> "*:*";
            case "hourly" -> "*:0";
            case "daily" -> "0:0";
            case "weekly" -> "mon";
            case "monthly" -> "*-1";
            case "quarterly" -> "1,4,7,10-1";
            case "semiannually", "semi-annually", "biannually", "bi-annually" -> "1,7-1";
            case "yearly", "annually", "anually" -> "1-1";
            default -> expression;
        };
    }

    private static BitSet parseWeekdays(String text) {
        BitSet values = new BitSet();
        for (String entry : text.replaceFirst(",$", "").split(",", -1)) {
            String[] ends = entry.split("\\.\\.|-", 2);
            int first = weekday(ends[0]);
            int last = weekday(ends[ends.length - 1]);
            if (first < 0 || last < first) {
                throw new IllegalArgumentException(
                        "\"" + text + "\" is not a list of weekdays from Mon to Sun; " + FORM);
            }
            values.set(first, last + 1);
        }
        return values;
    }

    /** Returns -1 unless the word is a weekday's name or its first three letters. */
    private static int weekday(String word) {
        for (DayOfWeek day : DayOfWeek.values()) {
            String name = day.name().toLowerCase(Locale.ROOT);
            if (word.equals(name) || word.equals(name.substring(0, 3))) {
                return day.getValue();
            }
        }
        return -1;
    }

    @Override
    public List<LocalTime> timesOn(LocalDate date) {
        int day = date.getDayOfMonth();
        boolean matches = days.get(isFromEnd ? date.lengthOfMonth() + 1 - day : day)
                && weekdays.get(date.getDayOfWeek().getValue())
                && months.get(date.getMonthValue());
        return matches ? times : List.of();
    }

    @Override
    public boolean runsAfterGap() {
        return false;
    }

    @Override
    public boolean runsTwiceInOverlap() {
        return false;
    }
}
