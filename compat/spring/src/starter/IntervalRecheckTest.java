package lockkeeper.spring;

import static org.junit.jupiter.api.Assertions.assertTrue;

import java.nio.file.Files;
import java.nio.file.Path;
import java.nio.file.StandardCopyOption;
import java.time.Duration;
import java.time.Instant;
import java.time.temporal.ChronoUnit;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.TimeUnit;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.io.TempDir;
import org.springframework.beans.factory.annotation.Autowired;
import org.springframework.scheduling.annotation.Async;
import org.springframework.scheduling.annotation.EnableAsync;
import org.springframework.scheduling.annotation.EnableScheduling;
import org.springframework.scheduling.annotation.Scheduled;

/** Restarts an hourly job whose first call cannot tell the scheduler when the next run is due. */
class IntervalRecheckTest extends Applications {
    private static final Duration PERIOD = Duration.ofHours(1);

    private final CompletableFuture<Instant> run = new CompletableFuture<>();
    private Instant due;

    @EnableScheduling
    static class Hourly {
        @Autowired
        Events events;

        @Scheduled(fixedRateString = "PT1H")
        @RunOnce(value = "poll", timeout = "100ms")
        public void run() {
            work(events, "run");
        }
    }

    @EnableAsync
    static class AsyncHourly extends Hourly {
        @Async
        @Scheduled(fixedRateString = "PT1H")
        @Override
        public void run() {
            super.run();
        }
    }

    record Outcomes(Events events) implements CallObserver {
        @Override
        public void record(GuardedMethod method, String outcome, long nanos) {
            events.all.add(outcome);
        }
    }

    @BeforeEach
    void recordThePreviousRun() throws Exception {
        events.work = () -> run.complete(CurrentLock.scheduledAt());
        due = Instant.now().plusSeconds(15).truncatedTo(ChronoUnit.MILLIS);
        server.newClient().once("poll")
            .schedule(new Interval(PERIOD, false).scheduleAt(due.minus(PERIOD), Duration.ZERO))
            .run(lease -> { });
    }

    @Test
    void aRestartDuringAnOutageDoesNotPostponeTheRun(@TempDir Path directory) throws Exception {
        Path url = Files.writeString(directory.resolve("url"), "unix:" + directory.resolve("none"));
        start(List.of(Hourly.class, Outcomes.class), "lockkeeper.url=file:" + url,
            "lockkeeper.connect-timeout=1s");
        await(() -> events.all.contains("not_started"));
        Files.move(Files.writeString(directory.resolve("new"), server.url()), url,
            StandardCopyOption.ATOMIC_MOVE);
        assertRunsWhenDue();
    }

    @Test
    void aDeploymentDoesNotPostponeAnAsynchronousRun() throws Exception {
        start(List.of(AsyncHourly.class));
        assertRunsWhenDue();
    }

    /** After a slow startup, the run begins at the first recheck after its due time. */
    private void assertRunsWhenDue() throws Exception {
        Instant time = run.get(60, TimeUnit.SECONDS);
        assertTrue(!time.isBefore(due) && time.isBefore(due.plusSeconds(11)), time + ", " + due);
    }
}
