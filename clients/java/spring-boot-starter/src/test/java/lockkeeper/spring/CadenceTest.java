package lockkeeper.spring;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Duration;
import java.time.Instant;
import java.time.LocalDate;
import java.time.ZoneId;
import java.time.ZonedDateTime;
import java.util.List;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.concurrent.Delayed;
import java.util.concurrent.TimeUnit;
import java.util.stream.Stream;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.ValueSource;
import org.springframework.context.ApplicationContext;
import org.springframework.scheduling.annotation.Async;
import org.springframework.scheduling.annotation.EnableAsync;
import org.springframework.scheduling.annotation.EnableScheduling;
import org.springframework.scheduling.annotation.Scheduled;
import org.springframework.scheduling.concurrent.ThreadPoolTaskScheduler;
import org.springframework.scheduling.support.CronExpression;

/** Runs short periods on several instances with Boot's default scheduler. */
class CadenceTest extends Applications {
    private static final Duration PERIOD = Duration.ofSeconds(1);

    private final List<Instant> times = new CopyOnWriteArrayList<>();

    @EnableScheduling
    static class Job {
        private final Events events;

        Job(Events events) {
            this.events = events;
        }

        @Scheduled(cron = "${cron:}", fixedRateString = "${rate:}", fixedDelayString = "${delay:}")
        @RunOnce("poll")
        public void run() {
            work(events, Thread.currentThread().getName());
        }
    }

    @EnableAsync
    static class AsyncJob extends Job {
        AsyncJob(Events events) {
            super(events);
        }

        @Async
        @Scheduled(cron = "${cron}")
        @Override
        public void run() {
            super.run();
        }
    }

    static class SelfRepairingJob {
        @Scheduled(cron = "${cron}")
        @RunOnce(value = "refresh", selfRepairing = true)
        public void run() { }
    }

    @Test
    void onlyIntervalsAndDeclaredJobsRepairThemselves() throws Exception {
        var instance = start(List.of(Job.class, SelfRepairingJob.class), cron);
        instance.getBean(Job.class).run();
        instance.getBean(SelfRepairingJob.class).run();
        assertTrue(server.run("once", "show", "refresh").contains("self-repairing"));
        assertFalse(server.run("once", "show", "poll").contains("self-repairing"));
        instance.close();
        start(List.of(Job.class), "rate=1000");
        await(() -> server.run("once", "show", "poll").contains("self-repairing"));
    }

    @Test
    void aFixedRateRunsEachTimeOnceDespiteBusySchedulers() throws Exception {
        events.work = () -> times.add(CurrentLock.scheduledAt());
        var instance = start(List.of(Job.class), "rate=1000");
        await(() -> !times.isEmpty());
        occupy(instance, 3);
        await(() -> times.size() >= 5);
        for (int run = 0; run < 5; run++) {
            assertEquals(times.get(0).plusSeconds(run), times.get(run));
        }
        assertEquals(Set.of("scheduling-1"), Set.copyOf(events.all));
    }

    @ParameterizedTest
    @ValueSource(classes = {Job.class, AsyncJob.class})
    void aLateCronCallKeepsItsPlannedTime(Class<?> type) throws Exception {
        var instance = start(List.of(type), "cron=* * * * * *");
        await(() -> !events.all.isEmpty());
        Instant busy = occupy(instance, 3);
        events.work = () -> times.add(CurrentLock.scheduledAt());
        await(() -> !times.isEmpty());
        assertTrue(times.get(0).isBefore(busy.plusSeconds(2)), times + " after " + busy);
    }

    @ParameterizedTest
    @ValueSource(strings = {"rate=PT1S", "cron=* * * * * *", "delay=1000"})
    void instancesShareOneSeriesOfRunsEvenIfTheyFail(String trigger) throws Exception {
        List<Instant> ends = new CopyOnWriteArrayList<>();
        events.work = () -> {
            times.add(CurrentLock.scheduledAt());
            Thread.sleep(300);
            ends.add(Instant.now());
            return Integer.parseInt(times.size() % 2 == 0 ? "x" : "1");
        };
        var leaving = start(List.of(Job.class), trigger);
        start(List.of(Job.class), trigger);
        start(List.of(Job.class), trigger);
        await(() -> ends.size() >= 2);
        leaving.close();
        await(() -> ends.size() >= 4);
        for (int run = 1; run < 4; run++) {
            Instant from = (trigger.startsWith("delay") ? ends : times).get(run - 1);
            assertTrue(times.get(run).isAfter(from.plus(PERIOD).minusMillis(2)), times + "" + ends);
        }
    }

    @ParameterizedTest
    @ValueSource(strings = {"rate=PT1H", "delay=PT1H"})
    void aRestartNeitherAddsNorPostponesARun(String trigger) throws Exception {
        Instant last = Instant.now().minus(Duration.ofMinutes(45));
        boolean isDelay = trigger.startsWith("delay");
        server.newClient().once("poll")
            .schedule(new Interval(Duration.ofHours(1), isDelay).scheduleAt(last, Duration.ZERO))
            .run(lease -> { });
        var queue = start(List.of(Job.class), trigger).getBean(ThreadPoolTaskScheduler.class)
            .getScheduledThreadPoolExecutor().getQueue();
        await(() -> queue.peek() instanceof Delayed next && next.getDelay(TimeUnit.MINUTES) > 0);
        assertEquals(isDelay ? 59 : 14, ((Delayed) queue.peek()).getDelay(TimeUnit.MINUTES), 2);
        assertEquals(List.of(), events.all);
    }

    @Test
    void aDeploymentCanChangeTheKindOfSchedule() throws Exception {
        events.work = () -> times.add(CurrentLock.scheduledAt());
        start(List.of(Job.class), cron).getBean(Job.class).run();
        for (String trigger : List.of("rate=1000", "cron=* * * * * *", "delay=1000")) {
            int runs = times.size();
            var instance = start(List.of(Job.class), trigger);
            await(() -> times.size() > runs);
            instance.close();
        }
        assertEquals("fixed delay PT1S", record("poll").orElseThrow().expression());
    }

    @Test
    void extendedExpressionsHaveSpringsTimes() {
        ZoneId zone = ZoneId.of("Europe/Berlin");
        for (String text : List.of("*/7 * * * * *", "0,30 30 2 * * *", "0 0 3 L-2 * *",
                "0 0 3 15W * *", "0 0 3 1-7 * MON")) {
            Cadence.Cron cadence = Cadence.cron(text, zone);
            ZonedDateTime time = LocalDate.of(2027, 1, 1).atStartOfDay(zone);
            for (int count = 0; count < 750 && time.getYear() < 2029; count++) {
                time = CronExpression.parse(text).next(time);
                Instant next = CronExpression.parse(text).next(time).toInstant();
                assertEquals(time.toInstant(), cadence.timeOf(time.toInstant()), text);
                assertEquals(time.toInstant(), cadence.timeBefore(next), text);
            }
        }
    }

    /** The command line evaluates these expressions for a pause, and has the same vectors. */
    @Test
    void theSharedVectorsHaveSpringsTimes() throws Exception {
        Path vectors = Path.of("../../../crates/types/testdata/schedules-spring.txt");
        for (String line : Files.readAllLines(vectors)) {
            if (line.startsWith("#")) {
                continue;
            }
            String[] columns = line.split("\\|");
            CronExpression cron = CronExpression.parse(columns[0].substring("spring: ".length()));
            List<ZonedDateTime> expected = Stream.of(columns[3].split(" "))
                .map(ms -> Instant.ofEpochMilli(Long.parseLong(ms)).atZone(ZoneId.of(columns[1])))
                .toList();

            assertEquals(expected,
                Stream.iterate(expected.getFirst(), cron::next).limit(4).toList(), line);
        }
    }

    /** Blocks the scheduler's only thread, and returns when that began. */
    private static Instant occupy(ApplicationContext instance, int seconds) throws Exception {
        var began = new CompletableFuture<Instant>();
        instance.getBean(ThreadPoolTaskScheduler.class).submit(() -> {
            began.complete(Instant.now());
            TimeUnit.SECONDS.sleep(seconds);
            return null;
        });
        return began.get();
    }
}
