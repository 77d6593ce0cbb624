package lockkeeper;

import java.util.BitSet;
import java.util.List;
import java.util.regex.Matcher;
import java.util.regex.Pattern;

/** The five fields of a crontab expression, each with its range and its parser. */
enum CronField {
    MINUTE("minute", 0, 59),
    HOUR("hour", 0, 23),
    DAY("day of month", 1, 31),
    MONTH("month", 1, 12,
            "JAN", "FEB", "MAR", "APR", "MAY", "JUN", "JUL", "AUG", "SEP", "OCT", "NOV", "DEC"),
    WEEKDAY("day of week", 0, 7, "SUN", "MON", "TUE", "WED", "THU", "FRI", "SAT");

    /** The value of {@code L} in the day of month. */
    static final int LAST_DAY = 32;
    /** The week of an entry such as {@code 5L}. */
    static final int LAST_WEEK = 6;

    private static final Pattern IN_WEEK = Pattern.compile("([0-9]+|[A-Z]{3})(?:L|#([1-5]))");
    private static final Pattern ENTRY = Pattern.compile(
            "(?:\\*|(?<first>[0-9A-Z]+)(?:-(?<last>[0-9A-Z]+))?)(?:/(?<step>[0-9]+))?");
    private static final Pattern NUMBER = Pattern.compile("0*[0-9]{1,4}");
    private static final int STEP_MAX = 9999;

    private final String label;
    private final int min;
    private final int max;
    private final List<String> names;

    CronField(String label, int min, int max, String... names) {
        this.label = label;
        this.min = min;
        this.max = max;
        this.names = List.of(names);
    }

    /** Returns whether a list entry is one that cron rejects and Kubernetes accepts. */
    static boolean isOfKubernetes(String entry) {
        return entry.matches("|\\?.*|[^*/-]+/.*");
    }

    /** Returns the value of a weekday in one week of the month, as in {@code 5#1}. */
    static int inWeek(int weekday, int week) {
        return 8 * week + weekday % 7;
    }

    /** Returns the values that a field in upper case matches. Sunday is always returned as 0. */
    BitSet parse(String text, boolean isKubernetes) {
        BitSet values = new BitSet();
        for (String entry : text.split(",", -1)) {
            Matcher inWeek = IN_WEEK.matcher(entry);
            if (this == DAY && "L".equals(entry)) {
                values.set(LAST_DAY);
            } else if (this == WEEKDAY && inWeek.matches()) {
                int week = inWeek.group(2) == null ? LAST_WEEK : number(inWeek.group(2));
                values.set(inWeek(value(inWeek.group(1)), week));
            } else if (!isKubernetes || !isOfKubernetes(entry)) {
                add(entry, values);
            } else if (entry.startsWith("?")) {
                add("*" + entry.substring(1), values);
            } else if (!entry.isEmpty()) {
                add(entry.replaceFirst("/", "-" + (this == WEEKDAY ? max - 1 : max) + "/"), values);
            }
        }
        if (values.isEmpty()) {
            throw invalid(text, "expected *, a value or a range");
        }
        if (this == WEEKDAY && values.get(max)) {
            values.clear(max);
            values.set(min);
        }
        return values;
    }

    private void add(String entry, BitSet values) {
        Matcher parts = ENTRY.matcher(entry);
        if (!parts.matches()) {
            throw invalid(entry, "expected *, a value or a range, as in 5, 1-5 or */15");
        }
        String firstText = parts.group("first");
        String lastText = parts.group("last");
        String stepText = parts.group("step");
        int first = firstText == null ? min : value(firstText);
        int last = max;
        if (lastText != null) {
            // A range such as FRI-SUN ends at the second number for Sunday.
            boolean endsOnSunday = "SUN".equals(lastText) && !"SUN".equals(firstText)
                    || "0".equals(lastText) && stepText == null && first > 0;
            last = this == WEEKDAY && endsOnSunday ? max : value(lastText);
        } else if (firstText != null) {
            if (stepText != null) {
                throw invalid(entry, "a step must follow * or a range");
            }
            last = first;
        }
        if (first > last) {
            throw invalid(entry, "the range ends before it starts");
        }
        int step = stepText == null ? 1 : number(stepText);
        if (step < 1) {
            throw invalid(entry, "the step must be from 1 to " + STEP_MAX);
        }
        for (int value = first; value <= last; value += step) {
            values.set(value);
        }
    }

    private int value(String text) {
        int value = names.contains(text) ? min + names.indexOf(text) : number(text);
        if (value < min || value > max) {
            String orName = names.isEmpty() ? "" : ", or a name such as " + names.get(0);
            throw invalid(text, "expected a number from " + min + " to " + max + orName);
        }
        return value;
    }

    /** Returns -1 unless the text is a number with at most four significant digits. */
    private static int number(String text) {
        return NUMBER.matcher(text).matches() ? Integer.parseInt(text) : -1;
    }

    private IllegalArgumentException invalid(String text, String why) {
        return new IllegalArgumentException("the " + label + " cannot be \"" + text + "\": " + why);
    }
}
