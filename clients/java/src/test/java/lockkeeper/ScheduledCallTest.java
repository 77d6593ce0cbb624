package lockkeeper;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Duration;
import java.time.Instant;
import java.time.ZoneId;
import java.util.List;
import java.util.Optional;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.logging.Handler;
import java.util.logging.Level;
import java.util.logging.LogRecord;
import java.util.logging.Logger;
import java.util.logging.StreamHandler;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;

class ScheduledCallTest extends ServerFixture {
    private static final Path VECTORS = Path.of("../../crates/types/testdata/schedule-calls.txt");
    private static final Logger LOGGER = Logger.getLogger("lockkeeper");

    private final List<String> warnings = new CopyOnWriteArrayList<>();
    private final Handler recorder = new StreamHandler() {
        @Override
        public void publish(LogRecord entry) {
            if (entry.getLevel().equals(Level.WARNING) && entry.getMessage().startsWith(name)) {
                warnings.add(entry.getMessage());
            }
        }
    };

    @BeforeEach
    void addRecorder() {
        LOGGER.addHandler(recorder);
    }

    @AfterEach
    void removeRecorder() {
        LOGGER.removeHandler(recorder);
    }

    private void expect(String part, String line) {
        assertEquals("-".equals(part) ? 0 : 1, warnings.size(), line + warnings);
        assertTrue(warnings.stream().allMatch(text -> text.contains(part)), line + warnings);
        warnings.clear();
    }

    private OnceRequest call(Lockkeeper caller, String key, String[] columns) {
        Schedule schedule = Schedule.parse(columns[0], ZoneId.of(columns[1]))
            .withStartDelay(Duration.ofSeconds(Long.parseLong(columns[2])));
        return caller.once(name + key).schedule(schedule).startedAt(Instant.parse(columns[3]));
    }

    @Test
    void warningsAndRefusalsMatchTheRustClient() throws Exception {
        List<String> lines =
            Files.readAllLines(VECTORS).stream().filter(it -> !it.startsWith("#")).toList();
        assertTrue(lines.size() > 20);
        for (String line : lines) {
            String[] columns = line.split("\\|");
            String key = "/" + lines.indexOf(line);
            OnceRunnable<RuntimeException> work =
                lease -> assertEquals(columns[4], lease.scheduledAt().orElseThrow().toString());
            OnceRequest replay = call(client, key + "/replay", columns);
            call(client, key + "/registered", columns).register();
            assertTrue(replay.force().run(work));
            assertTrue(replay.changeSchedule().run(work));
            expect("-", line);
            if ("refused".equals(columns[5])) {
                expectRefusals(key, columns, work);
                continue;
            }

            assertTrue(call(client, key + "/run", columns).run(work));
            expect(columns[5], line);
            for (String part : List.of(columns[6], "-")) {
                assertFalse(replay.run(work));
                expect(part, line);
            }
            call(client, key + "/skip", columns).changeSchedule().run(
                lease -> assertFalse(call(other, key + "/skip", columns).runOrSkip(work)));
            expect(columns[6], line);
        }
    }

    private void expectRefusals(String key, String[] columns, OnceRunnable<RuntimeException> work)
            throws InterruptedException {
        for (String suffix : List.of("/run", "/replay", "/registered")) {
            OnceRequest late = call(client, key + suffix, columns).repeatInterrupted();
            RefusedException error = assertThrows(RefusedException.class, () -> late.run(work));
            assertEquals("LK-LATE-CALL", error.code());
            assertTrue(error.getMessage().contains(columns[6]), error.getMessage());
        }
        assertEquals(Optional.empty(), client.once(name + key + "/run").key().record());

        OnceRequest takeover = call(client, key + "/takeover", columns);
        try (var _ = takeover.startedAt(Instant.parse(columns[4])).begin(Void.class)) {
            OnceRequest skipping = call(other, key + "/takeover", columns);
            assertEquals("LK-LATE-CALL",
                assertThrows(RefusedException.class, () -> skipping.runOrSkip(work)).code());
        }
        assertTrue(takeover.repeatInterrupted().run(work));
        warnings.clear();
    }

    @Test
    void timesThatTheCallerChoseAreNotChecked() throws Exception {
        Instant at = Instant.now().minusSeconds(3_500);
        Schedule schedule = Schedule.ofTimes("hourly", ZoneId.of("UTC"), at.minusSeconds(3_600), at,
            at.plusSeconds(3_600), at.plusSeconds(7_200));
        assertTrue(client.once(name).schedule(schedule).run(lease -> { }));
        assertFalse(client.once(name).schedule(schedule).run(lease -> { }));
        assertEquals(List.of(), warnings);
    }
}
