package lockkeeper;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTimeout;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Duration;
import java.time.Instant;
import java.time.ZoneId;
import java.time.ZoneOffset;
import java.util.List;
import java.util.Map;
import java.util.Random;
import java.util.stream.Collectors;
import java.util.stream.Stream;
import org.junit.jupiter.api.Test;

class ScheduleTest {
    private static final Path VECTORS = Path.of("../../crates/types/testdata");
    private static final long MONDAY_MS = Instant.parse("2023-01-02T02:00:00Z").toEpochMilli();

    @Test
    void timesMatchTheRustClient() throws IOException {
        List<String> lines = Stream.of(
                        Files.readAllLines(VECTORS.resolve("schedules.txt")),
                        Files.readAllLines(VECTORS.resolve("schedules-kubernetes.txt")),
                        Files.readAllLines(VECTORS.resolve("schedules-systemd.txt")))
                .flatMap(List::stream).filter(it -> !it.startsWith("#")).toList();
        assertTrue(lines.size() > 500);
        for (String line : lines) {
            String[] parts = line.split("\\|");
            ZoneId zone = ZoneId.of(parts[1]);
            if ("invalid".equals(parts[3])) {
                assertThrows(
                        IllegalArgumentException.class, () -> Schedule.parse(parts[0], zone), line);
                continue;
            }
            Schedule.Times times = Schedule.parse(parts[0], zone).timesAt(Long.parseLong(parts[2]));
            String actual = times.previousMs() + " " + times.atMs() + " " + times.nextMs() + " "
                    + times.afterNextMs();
            assertEquals(parts[3], actual, line);
        }
    }

    @Test
    void searchFailsQuicklyAtBothEndsOfTheCalendar() {
        for (String expression : List.of("* * * * *", "* * * 1 *", "@daily", "0 0 29 2 */7")) {
            Schedule schedule = Schedule.parse(expression, ZoneOffset.UTC);
            for (long wallMs : new long[] {Long.MIN_VALUE, 0, 59_999, Long.MAX_VALUE}) {
                assertTimeout(Duration.ofSeconds(5), () -> assertThrows(
                        IllegalArgumentException.class, () -> schedule.timesAt(wallMs)));
            }
        }
    }

    @Test
    void callMayStartThirtySecondsEarly() {
        Schedule schedule = Schedule.parse("0 3 * * *", ZoneId.of("Europe/Berlin"));
        Instant monday = Instant.ofEpochMilli(MONDAY_MS);
        assertEquals(monday, schedule.timeOf(monday.minusSeconds(30)));
        assertEquals(monday.minusSeconds(86_400), schedule.timeOf(monday.minusSeconds(31)));
    }

    @Test
    void whitespaceIsNormalizedAndCaseIsKept() {
        Schedule schedule = Schedule.parse(" 0\t3  *\u00a0FEB Sun\r\n", ZoneOffset.UTC);
        assertEquals("0 3 * FEB Sun", schedule.expression());
    }

    @Test
    void invalidExpressionsAreRejectedWithTheirCause() {
        Map.of("", "five fields",
                "0 0 3 ? * 6L", "use names",
                "@reboot", "@daily",
                "60 3 * * *", "minute cannot be \"60\"",
                "*/0 3 * * *", "step",
                "cron: 5/15 3 * * *", "a step must follow",
                "0 22-2 * * *", "ends before it starts",
                "cron: 0 3 ? * 1", "day of month cannot be \"?\"",
                "0 3 30 2 *", "such a day",
                "0,".repeat(500), "at most 400 bytes").forEach((expression, cause) -> {
                    String message = assertThrows(IllegalArgumentException.class,
                            () -> Schedule.parse(expression, ZoneOffset.UTC)).getMessage();
                    assertTrue(message.contains(cause), message);
                });
    }

    @Test
    void unsupportedTimerExpressionsAreRejectedByName() {
        Map.of("Mon..Fri 03:00", "systemd:",
                "systemd: 2027-*-* 03:00", "some years",
                "systemd: *:*:0/10", "a single whole number",
                "systemd: @1800000000", "a timestamp",
                "systemd: 03:00 CET", "abbreviation",
                "systemd: 03:00 Asia/Tokyo", "another zone").forEach((expression, cause) -> {
                    String message = assertThrows(IllegalArgumentException.class,
                            () -> Schedule.parse(expression, ZoneOffset.UTC)).getMessage();
                    assertTrue(message.contains(cause), message);
                });
    }

    @Test
    void offsetsAreSentAsIanaNamesWithTheSameTimes() {
        Map.of("Z", "UTC", "UTC", "UTC", "+02:00", "Etc/GMT-2", "UTC-05:00", "Etc/GMT+5")
                .forEach((id, name) -> {
                    Schedule schedule = Schedule.parse("@daily", ZoneId.of(id));
                    assertEquals(name, schedule.zoneName());
                    assertTrue(schedule.isEquivalentTo("@daily", name, MONDAY_MS));
                });
        for (String id : List.of("+05:30", "+18:00")) {
            assertThrows(
                    IllegalArgumentException.class, () -> Schedule.parse("@daily", ZoneId.of(id)));
        }
    }

    @Test
    void schedulesAreEquivalentIfTheirTimesAreEqual() {
        Schedule own = Schedule.parse("0 3 * * *", ZoneId.of("Europe/Berlin"));
        assertTrue(own.isEquivalentTo("00 03 * * 0-6", "Europe/Paris", MONDAY_MS));
        assertTrue(own.isEquivalentTo("0 2 * * *", "Europe/London", MONDAY_MS));
        assertTrue(own.isEquivalentTo("0 3 * * *", "local", MONDAY_MS));
        assertFalse(own.isEquivalentTo("0 2 * * *", "UTC", MONDAY_MS));
        assertFalse(own.isEquivalentTo("0 3 * * 1-5", "Europe/Berlin", MONDAY_MS));
        assertFalse(own.isEquivalentTo("nonsense", "UTC", MONDAY_MS));
    }

    @Test
    void startsOutsideTheSupportedYearsAreRejected() {
        Schedule schedule = Schedule.parse("@daily", ZoneOffset.UTC);
        for (long wallMs : new long[] {Long.MIN_VALUE, -1, 0, Long.MAX_VALUE}) {
            assertThrows(IllegalArgumentException.class, () -> schedule.timesAt(wallMs));
        }
    }

    @Test
    void arbitraryExpressionsAreRejectedOrHaveOrderedTimes() {
        List<String> parts = List.of("*", "*/7", "1", "7", "2", "1-5", "29", "31", "0", "5-", ",",
                "1,", "/", "feb", "sun", "\u00df", "\ud800", "99999999999", "@", "");
        Random random = new Random(1);
        int accepted = 0;
        for (int i = 0; i < 3000; i++) {
            String expression = Stream.generate(() -> random.nextInt(4) > 0 ? 6 : parts.size())
                    .limit(5).map(bound -> parts.get(random.nextInt(bound)))
                    .collect(Collectors.joining(" "));
            Schedule schedule;
            try {
                schedule = Schedule.parse(expression, ZoneId.of("Europe/Berlin"));
            } catch (IllegalArgumentException e) {
                assertTrue(e.getMessage().matches("invalid schedule .*(cannot be|five|such a).*"
                        + "|.*the names are.*"), e.getMessage());
                continue;
            }
            Schedule.Times times = schedule.timesAt(MONDAY_MS);
            assertTrue(times.previousMs() < times.atMs() && times.atMs() <= MONDAY_MS, expression);
            assertTrue(MONDAY_MS < times.nextMs() && times.nextMs() < times.afterNextMs());
            accepted++;
        }
        assertTrue(accepted > 500);
    }
}
