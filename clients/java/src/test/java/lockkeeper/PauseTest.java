package lockkeeper;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;
import static org.junit.jupiter.api.Assertions.fail;

import java.time.Duration;
import java.time.Instant;
import java.time.ZoneOffset;
import java.time.ZonedDateTime;
import java.time.temporal.ChronoUnit;
import org.junit.jupiter.api.Test;

class PauseTest extends ServerFixture {
    private final Instant until = Instant.now().plusSeconds(3_600).truncatedTo(ChronoUnit.SECONDS);
    /** All calls belong to one time, which is much nearer than the next. */
    private final Schedule schedule = Schedule.parse(
        "0 " + ZonedDateTime.now(ZoneOffset.UTC).minusHours(3).getHour() + " * * *",
        ZoneOffset.UTC);

    @Test
    void aPausedJobRefusesNewRunsUntilItIsResumed() throws Exception {
        OnceRequest job = client.once(name).schedule(schedule);
        job.startedAt(Instant.now().minus(Duration.ofDays(1))).register();
        pause();

        JobPausedException paused =
            assertThrows(JobPausedException.class, () -> job.run(lease -> fail()));
        assertEquals("LK-PAUSED", paused.code());
        assertTrue(paused.getMessage().contains(until.toString()), paused.getMessage());
        assertFalse(paused.isRetryable() || paused.isOutcomeUnknown());
        assertThrows(JobPausedException.class, () -> job.runOrSkip(lease -> fail()));

        try (var _ = other.lock(name).acquire()) {
            assertEquals(paused.getMessage(), assertThrows(JobPausedException.class,
                () -> job.runOrSkip(lease -> fail())).getMessage());
        }
        assertTrue(job.force().run(lease -> { }));

        server.cli("once", "resume", name);
        assertTrue(job.run(lease -> { }));
    }

    @Test
    void aRunThatHasBegunIsReplayedButNotRepeatedDuringAPause() throws Exception {
        OnceRequest job = client.once(name).schedule(schedule);
        try (var _ = job.begin(String.class)) {
            pause();
            assertFalse(other.once(name).schedule(schedule).runOrSkip(lease -> fail()));
        }

        assertThrows(JobPausedException.class, () -> job.repeatInterrupted().run(lease -> fail()));
        server.cli("once", "resume", name);
        assertEquals("a", job.repeatInterrupted().run(String.class, lease -> "a"));

        pause();
        assertEquals("a", job.run(String.class, lease -> "b"));
    }

    @Test
    void aScheduleThatNoOtherHostCanEvaluateCannotBePaused() throws Exception {
        Instant at = Instant.now().minusSeconds(60);
        client.once(name).schedule(Schedule.ofTimes("shifts", ZoneOffset.UTC,
            at.minusSeconds(3_600), at, at.plusSeconds(3_600), at.plusSeconds(7_200))).register();

        String message = assertThrows(AssertionError.class, this::pause).getMessage();

        assertTrue(message.contains("cannot evaluate the schedule \"shifts\""), message);
        assertFalse(server.cli("once", "show", name).contains("paused"));
    }

    private void pause() throws Exception {
        server.cli("once", "pause", name, "--until", until.toString());
    }
}
