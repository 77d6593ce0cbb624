package lockkeeper.spring;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.time.Duration;
import java.time.Instant;
import java.time.ZoneOffset;
import java.time.temporal.ChronoUnit;
import java.util.Collections;
import java.util.List;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.concurrent.Delayed;
import java.util.concurrent.TimeUnit;
import lockkeeper.JobPausedException;
import lockkeeper.OnceRecord;
import lockkeeper.OnceRequest;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.ValueSource;
import org.springframework.scheduling.concurrent.ThreadPoolTaskScheduler;

/** A paused job skips its calls without an error. */
class PauseTest extends Applications {
    private final Instant until = Instant.now().plusSeconds(7_200).truncatedTo(ChronoUnit.SECONDS);

    record Outcomes(Events events) implements CallObserver {
        @Override
        public void record(GuardedMethod method, String outcome, long nanos) {
            events.all.add(outcome);
        }
    }

    @ParameterizedTest
    @ValueSource(classes = {RunOnceTest.Job.class, RunOnceTest.Standby.class})
    void aCallLogsOneLineEvenIfTheLockIsHeldOrTheScheduleIsNew(Class<?> type) throws Exception {
        registerAndPause("nightly");
        String stored = record("nightly").orElseThrow().expression();
        var job = start(List.of(type, Outcomes.class), cronOfHoursAgo(2))
            .getBean(RunOnceTest.Job.class);

        List<String> lines = logOf(log -> {
            runPlanned(job::run);
            job.run();
            try (var _ = server.newClient().lock("nightly").acquire()) {
                runPlanned(job::run);
            }
        });

        assertEquals(Collections.nCopies(3, "[INFO] Skipped nightly: lock \"nightly\": not run: an "
            + "operator has paused the job until " + until + " [LK-PAUSED]"), lines);
        assertEquals(Collections.nCopies(3, "skipped"), events.all);
        assertEquals(stored, record("nightly").orElseThrow().expression());

        server.run("once", "resume", "nightly");
        lines = logOf(log -> job.run());
        assertEquals(OnceRecord.State.COMPLETED, state("nightly"));
        assertTrue(lines.toString().contains("Changing the schedule"), lines::toString);
    }

    @ParameterizedTest
    @ValueSource(strings = {"rate=PT1H", "delay=PT1H"})
    void aSkippedIntervalMakesItsNextCallOnePeriodLater(String trigger) throws Exception {
        Instant last = Instant.now().minus(Duration.ofMinutes(61));
        var interval = new Interval(Duration.ofHours(1), trigger.startsWith("delay"));
        server.newClient().once("poll").schedule(interval.scheduleAt(last, Duration.ZERO))
            .register();
        pause("poll");

        var queue = start(List.of(CadenceTest.Job.class, Outcomes.class), trigger)
            .getBean(ThreadPoolTaskScheduler.class).getScheduledThreadPoolExecutor().getQueue();
        await(() -> !events.all.isEmpty() && !queue.isEmpty());

        assertEquals(59, ((Delayed) queue.peek()).getDelay(TimeUnit.MINUTES), 2);
        assertEquals(List.of("skipped"), events.all);
    }

    @Test
    void aFixedRateDoesNotMakeUpForTheTimesOfAPause() throws Exception {
        List<Instant> times = new CopyOnWriteArrayList<>();
        events.work = () -> times.add(CurrentLock.scheduledAt());
        var scheduler = start(List.of(CadenceTest.Job.class, Outcomes.class), "rate=1000")
            .getBean(ThreadPoolTaskScheduler.class);
        await(() -> !times.isEmpty());

        // The scheduler is blocked during the pause, and then makes the calls of its backlog.
        Instant skipped = scheduler.submit(() -> {
            pause("poll");
            Instant from = Instant.now();
            await(() -> Instant.now().isAfter(from.plusSeconds(1)));
            server.run("once", "resume", "poll");
            return from;
        }).get();
        await(() -> times.getLast().isAfter(skipped));

        assertFalse(times.stream().anyMatch(it -> it.isAfter(skipped)
            && !it.isAfter(skipped.plusSeconds(1))), times + " after " + skipped);
        assertTrue(events.all.contains("skipped"));
        assertFalse(events.all.contains("not_started"));
    }

    @Test
    void anExtendedExpressionIsDueAtItsFirstTimeAfterThePauseWithoutAnyCall() throws Exception {
        // The pause skips the whole of the job's next hour, so it is due on the following day.
        Instant skipped = Instant.now().plus(Duration.ofHours(2)).truncatedTo(ChronoUnit.HOURS);
        int hour = skipped.atZone(ZoneOffset.UTC).getHour();
        var cadence = ExtendedCron.parse("*/10 * " + hour + " * * *", ZoneOffset.UTC);
        server.newClient().once("shift")
            .schedule(cadence.scheduleAt(cadence.timeBefore(skipped), Duration.ZERO)).register();

        String end = skipped.plus(Duration.ofHours(3)).toString();
        String shown = server.run("once", "pause", "shift", "--until", end, "-o", "json");

        assertTrue(shown.contains(skipped.plus(Duration.ofDays(1)).toString()), shown);
    }

    @Test
    void aMethodThatCallsAnotherPausedJobFails() throws Exception {
        OnceRequest inner = registerAndPause("inner");
        events.work = () -> inner.run(lease -> { });

        assertThrows(JobPausedException.class,
            start(List.of(RunOnceTest.Job.class), cron).getBean(RunOnceTest.Job.class)::run);

        await(() -> state("nightly") == OnceRecord.State.FAILED);
    }

    private OnceRequest registerAndPause(String key) throws Exception {
        OnceRequest job = server.newClient().once(key)
            .schedule(SpringCron.parse(cron.substring(5), ZoneOffset.UTC).schedule());
        job.startedAt(Instant.now().minus(Duration.ofDays(1))).register();
        pause(key);
        return job;
    }

    private void pause(String key) throws Exception {
        server.run("once", "pause", key, "--until", until.toString());
    }
}
