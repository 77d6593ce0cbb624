package lockkeeper;

import java.time.LocalDate;
import java.time.LocalTime;
import java.util.List;

/** The dates and wall-clock times that a schedule matches, without a time zone. */
sealed interface CalendarExpression permits CronExpression, SystemdExpression {
    /** Returns the matching wall-clock times of a date, in order. */
    List<LocalTime> timesOn(LocalDate date);

    /** Returns whether a time that a clock change skips runs at the end of the gap. */
    boolean runsAfterGap();

    /** Returns whether a time that a clock change repeats runs twice. */
    boolean runsTwiceInOverlap();
}
