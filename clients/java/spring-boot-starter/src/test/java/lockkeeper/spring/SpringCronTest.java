package lockkeeper.spring;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;

import java.time.Duration;
import java.time.Instant;
import java.time.ZoneId;
import java.time.ZoneOffset;
import java.time.ZonedDateTime;
import java.util.ArrayList;
import java.util.List;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.ValueSource;
import org.springframework.scheduling.support.CronExpression;

class SpringCronTest {
    private static final List<String> ZONES = List.of("UTC", "Europe/Berlin", "America/New_York",
        "Australia/Sydney", "Asia/Kolkata");
    /** Zones that change their clocks at midnight or by 30 minutes. */
    private static final List<String> IRREGULAR_ZONES =
        List.of("America/Santiago", "America/Havana", "Africa/Cairo", "Australia/Lord_Howe");
    private static final int TIMES = 32;
    private static final Instant START = Instant.parse("2027-01-01T00:00:00Z");

    @ParameterizedTest
    @ValueSource(strings = {"0 0 3 * * *", "0 30 2 * * *", "0 0 2 * * *", "45 30 1 * * ?",
        "0 0 0 * * *", "0 30 23 * * *", "0 0 * * * *", "0 */20 0-3 * * SUN", "0 5/25 */6 * * *",
        "0 0 9 * * MON-FRI", "0 0 9 ? * 5-7", "0 0 9 * * */2", "0 0 9 * * 0,3", "0 0 4 */10 * *",
        "0 0 0 31 * *", "0 15 10 1,15 jan,JUL *", "0 0 9 * * wed", "@weekly", "@monthly",
        "0 0 3 L * *", "30 30 2 15,L * ?", "0 30 2 ? * SUNL", "0 0 3 * * 7L", "0 0 3 ? * 5#2",
        "15 0 3 * * mon#1,fri"})
    void timesMatchThoseOfSpring(String expression) {
        List<String> differences = new ArrayList<>();
        for (String zone : ZONES) {
            compare(expression, ZoneId.of(zone), true, differences);
        }
        for (String zone : IRREGULAR_ZONES) {
            compare(expression, ZoneId.of(zone), false, differences);
        }
        assertEquals(List.of(), differences);
    }

    @ParameterizedTest
    @ValueSource(strings = {"*/10 * * * * *", "0 0 3 L-2 * *", "0 0 3 15W * *", "0 0 3 LW * *",
        "0 0 3 1-7 * MON", "0 3 * * *", "0 0 3 30 2 *"})
    void unsupportedExpressionsAreRejected(String expression) {
        assertThrows(IllegalArgumentException.class,
            () -> SpringCron.parse(expression, ZoneOffset.UTC));
    }

    /** Compares the times after the start of a year, and around each of its offset changes. */
    private static void compare(String expression, ZoneId zone, boolean isExact,
            List<String> differences) {
        SpringCron cron = SpringCron.parse(expression, zone);
        CronExpression spring = CronExpression.parse(expression);
        Instant from = START;
        for (int window = 0; window < 3; window++) {
            ZonedDateTime time = from.minus(Duration.ofHours(26)).atZone(zone);
            Instant previous = null;
            for (int count = 0; count < TIMES; count++) {
                time = spring.next(time);
                Instant start = cron.startOf(time.toInstant());
                // Each start needs its own time. If exact, no time may lie between two starts.
                if (!cron.schedule().timeOf(start).equals(start) || isExact && previous != null
                        && !cron.schedule().timeOf(start.minusSeconds(40)).equals(previous)) {
                    differences.add(time.toString());
                }
                previous = start;
            }
            var change = zone.getRules().nextTransition(from);
            from = change == null ? from : change.getInstant();
        }
    }
}
