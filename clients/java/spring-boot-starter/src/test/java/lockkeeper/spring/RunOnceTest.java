package lockkeeper.spring;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import ch.qos.logback.classic.Level;
import ch.qos.logback.classic.Logger;
import ch.qos.logback.classic.spi.ILoggingEvent;
import ch.qos.logback.core.read.ListAppender;
import io.micrometer.core.instrument.MeterRegistry;
import io.micrometer.core.instrument.simple.SimpleMeterRegistry;
import java.time.Duration;
import java.time.Instant;
import java.time.ZoneOffset;
import java.time.ZonedDateTime;
import java.util.ArrayList;
import java.util.List;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.concurrent.CountDownLatch;
import java.util.stream.Collectors;
import lockkeeper.ClientState;
import lockkeeper.LockBusyException;
import lockkeeper.Lockkeeper;
import lockkeeper.OnceInterruptedException;
import lockkeeper.Schedule;
import org.junit.jupiter.api.Test;
import org.slf4j.LoggerFactory;
import org.springframework.context.annotation.Scope;
import org.springframework.context.annotation.ScopedProxyMode;
import org.springframework.scheduling.annotation.EnableScheduling;
import org.springframework.scheduling.annotation.Scheduled;
import org.springframework.stereotype.Component;
import org.springframework.transaction.annotation.Transactional;

class RunOnceTest extends Applications {
    private static final List<Class<?>> JOB = List.of(Job.class);
    private static final String COMMIT = "commit, held: true";

    static class Job {
        private final Events events;

        Job(Events events) {
            this.events = events;
        }

        @Scheduled(cron = "${cron}", zone = "${zone:UTC}")
        @RunOnce(value = "nightly", timeout = "${timeout:30s}")
        @Transactional
        public void run() {
            work(events, "run");
        }
    }

    static class Standby extends Job {
        Standby(Events events) {
            super(events);
        }

        @Override
        @Scheduled(cron = "${cron}", zone = "UTC")
        @RunOnce(value = "nightly", takeOver = true)
        public void run() {
            super.run();
        }
    }

    static class FixedRate {
        @Scheduled(fixedRate = 999)
        @RunOnce("rate")
        public void run() { }
    }

    @Scope(proxyMode = ScopedProxyMode.TARGET_CLASS)
    static class Scoped extends Job {
        Scoped(Events events) {
            super(events);
        }
    }

    @Component("settings")
    static class Settings {
        public String getCron() {
            return "@yearly";
        }

        @WithLock("#{@settings.cron}")
        public String lockName() {
            return CurrentLock.lease().name();
        }
    }

    @EnableScheduling
    static class Scheduling { }

    @Test
    void theSchedulersOfAllInstancesRunOneJob() throws Exception {
        start(JOB, cron).close();
        events.all.clear();
        String soon = "cron=" + ZonedDateTime.now().plusSeconds(10).getSecond() + " * * * * *";
        List<MeterRegistry> meters = new ArrayList<>();
        List<Instant> times = new CopyOnWriteArrayList<>();
        events.work = () -> times.add(CurrentLock.scheduledAt());
        for (int instance = 0; instance < 3; instance++) {
            meters.add(new SimpleMeterRegistry());
            start(List.of(Job.class, Scheduling.class), soon).getBean(LockkeeperMetrics.class)
                .bindTo(meters.get(instance));
        }
        await(() -> meters.stream().allMatch(it -> it.find("lockkeeper.job").timer() != null));
        assertEquals(times.stream().distinct().toList(), times);
        assertEquals(List.of("run", COMMIT), events.all.subList(0, 2));
        assertEquals(Set.of("completed", "skipped"), meters.stream()
            .flatMap(it -> it.find("lockkeeper.job").timers().stream())
            .map(timer -> timer.getId().getTag("outcome")).collect(Collectors.toSet()));
    }

    @Test
    void anInstanceSkipsATimeThatIsRunningElsewhere() throws Exception {
        Job other = start(JOB, cron).getBean(Job.class);
        CountDownLatch finish = block(start(JOB, cron).getBean(Job.class)::run);
        other.run();
        finish.countDown();
        await(() -> events.all.contains(COMMIT));
        other.run();
        assertEquals(List.of("run", COMMIT), events.all);
    }

    @Test
    void aHolderThatHasNotBegunDoesNotCauseASilentSkip() throws Exception {
        var lock = server.newClient().lock("nightly").acquire();
        assertThrows(LockBusyException.class,
            start(JOB, cron, "timeout=200ms").getBean(Job.class)::run);
        var waiting = CompletableFuture.runAsync(start(JOB, cron).getBean(Job.class)::run);
        lock.release();
        waiting.get();
        assertEquals(List.of("run", COMMIT), events.all);
    }

    @Test
    void anEarlierRunDoesNotCauseASilentSkip() throws Exception {
        Schedule schedule = SpringCron.parse(cron.substring(5), ZoneOffset.UTC).schedule();
        var earlier = server.newClient().once("nightly").schedule(schedule)
            .startedAt(Instant.now().minus(Duration.ofDays(1))).begin(Void.class);
        assertThrows(LockBusyException.class,
            start(JOB, cron, "timeout=1h").getBean(Job.class)::run);
        earlier.close();
    }

    @Test
    void aDirectCallNearTheNextTimeIsRefusedButAPlannedOneRuns() {
        Job job = start(JOB, cronOfHoursAgo(20)).getBean(Job.class);
        assertMessage("once retry", job::run);
        assertEquals(List.of(), events.all);

        runPlanned(job::run);
        assertMessage("once retry", job::run);
        assertEquals(List.of("run", COMMIT), events.all);
    }

    @Test
    void aFailedRunIsNotRepeated() {
        Job job = start(JOB, cron).getBean(Job.class);
        events.work = () -> Integer.parseInt("x");
        assertThrows(NumberFormatException.class, job::run);
        assertThrows(OnceInterruptedException.class, job::run);
        assertEquals(List.of("run", "rollback"), events.all);
    }

    @Test
    void aStandbyResumesAnInterruptedRunAndDoesNotDelayItsShutdown() throws Exception {
        var leaving = start(List.of(Standby.class), cron);
        Job standby = start(List.of(Standby.class), cron).getBean(Job.class);
        block(start(JOB, cron).getBean(Job.class)::run);
        var cancelled = CompletableFuture.runAsync(leaving.getBean(Job.class)::run);
        await(() -> server.run("-o", "json", "who", "nightly").contains("\"waiter_count\": 1"));
        leaving.close();
        await(cancelled::isCompletedExceptionally);
        var log = new ListAppender<ILoggingEvent>();
        log.start();
        var logger = (Logger) LoggerFactory.getLogger(RunOnce.class);
        logger.addAppender(log);
        logger.setLevel(Level.WARN);
        try {
            var resumed = CompletableFuture.runAsync(standby::run);
            server.loseLock("nightly");
            resumed.get();
        } finally {
            logger.detachAppender(log);
            logger.setLevel(null);
        }
        assertTrue(log.list.toString().contains("[WARN] Taking over nightly"), log.list::toString);
        assertEquals(2, events.all.stream().filter("run"::equals).count());
    }

    @Test
    void aNewExpressionReplacesTheScheduleButADefaultZoneDoesNot() throws Exception {
        runPlanned(start(JOB, cron, "zone=Pacific/Chatham").getBean(Job.class)::run);
        var error = assertThrows(IllegalStateException.class,
            () -> runPlanned(start(JOB, cron, "zone=").getBean(Job.class)::run));
        assertTrue(error.getMessage().contains("different default time zones"));
        start(JOB, "cron=0 * * * * *").getBean(Job.class).run();
        assertEquals("kubernetes: * * * * *",
            server.newClient().once("nightly").storedSchedule().orElseThrow().expression());
    }

    @Test
    void aDisabledScheduleRunsOnEachDirectCall() {
        Job job = start(JOB, "cron=-").getBean(Job.class);
        job.run();
        job.run();
        assertEquals(List.of("run", COMMIT, "run", COMMIT), events.all);
    }

    @Test
    void shutdownWaitsForTheJobBeforeItClosesTheDatabase() throws Exception {
        var instance = start(JOB, cron, "lockkeeper.ttl=60s");
        Lockkeeper client = instance.getBean(Lockkeeper.class);
        CountDownLatch finish = block(instance.getBean(Job.class)::run);
        var closed = CompletableFuture.runAsync(instance::close);
        await(() -> client.state() == ClientState.CLOSED);
        finish.countDown();
        closed.get();
        start(JOB, cron).getBean(Job.class).run();
        assertEquals(List.of("run", COMMIT, "database closed"), events.all);
    }

    @Test
    void aScopedJobCanTakeItsScheduleFromALaterBean() {
        var instance = start(List.of(Scoped.class, Settings.class, Scheduling.class),
            "cron=#{@settings.cron}");
        runPlanned(instance.getBean(Job.class)::run);
        runPlanned(instance.getBean(Job.class)::run);
        assertEquals(List.of("run", COMMIT), events.all);
        assertEquals("@yearly", instance.getBean(Settings.class).lockName());
    }

    @Test
    void unsupportedJobsFailAtStartup() {
        assertStartFails("never matches", JOB, "cron=0 0 3 30 2 *");
        assertStartFails("between 1 s", List.of(FixedRate.class));
        assertStartFails("the same @RunOnce key", List.of(Job.class, Standby.class), cron);
    }
}
