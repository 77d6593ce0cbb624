package lockkeeper.spring;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.nio.file.Files;
import java.nio.file.Path;
import java.nio.file.StandardCopyOption;
import java.time.Duration;
import java.time.Instant;
import java.time.ZoneOffset;
import java.util.Collections;
import java.util.List;
import java.util.concurrent.Callable;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.concurrent.CountDownLatch;
import lockkeeper.Attempt;
import lockkeeper.Begun;
import lockkeeper.OnceRecord;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.io.TempDir;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.CsvSource;
import org.junit.jupiter.params.provider.ValueSource;
import org.springframework.scheduling.annotation.Scheduled;
import org.springframework.scheduling.annotation.SchedulingConfigurer;
import org.springframework.scheduling.concurrent.ThreadPoolTaskScheduler;
import org.springframework.scheduling.config.ScheduledTaskRegistrar;
import org.springframework.scheduling.support.ScheduledMethodRunnable;
import org.springframework.util.ClassUtils;

/** What happens to a job when instances start and stop. */
class DeploymentTest extends Applications {
    private static final List<Class<?>> STANDBY =
        List.of(RunOnceTest.Standby.class, RunOnceTest.Scheduling.class);

    static class Locked {
        @Scheduled(cron = "${cron}")
        @RunOnce("nightly")
        public void run() { }
    }

    /** Its task has the same text as that of the job. */
    static class Unlocked implements SchedulingConfigurer {
        @Override
        public void configureTasks(ScheduledTaskRegistrar tasks) {
            tasks.addCronTask(new ScheduledMethodRunnable(new Locked(),
                ClassUtils.getMethod(Locked.class, "run")), "@yearly");
        }
    }

    @Test
    void aNewJobIsRegisteredAfterAnOutageAndDoesNotRun(@TempDir Path directory) throws Exception {
        Path url = Files.writeString(directory.resolve("url"), "unix:" + directory.resolve("none"));
        start(STANDBY, cron, "lockkeeper.url=file:" + url);
        Files.move(Files.writeString(directory.resolve("new"), server.url()), url,
            StandardCopyOption.ATOMIC_MOVE);
        awaitStartup();
        assertEquals(OnceRecord.State.REGISTERED, state("nightly"));
        assertEquals(List.of(), events.all);
    }

    /** The run is two days old, so later times were missed. Startup must not run those. */
    @ParameterizedTest
    @CsvSource({"crash, false, 1", "crash, true, 1", "fail, false, 0", "fail, true, 0",
        "complete, false, 0", "complete, true, 0"})
    void aNewInstanceResumesOnlyAnInterruptedRun(String end, boolean startsFirst, int runs)
            throws Exception {
        List<Instant> times = new CopyOnWriteArrayList<>();
        events.work = () -> times.add(CurrentLock.scheduledAt());
        Attempt<Void> attempt = ((Begun.Now<Void>) server.newClient().once("nightly")
            .schedule(SpringCron.parse(cron.substring(5), ZoneOffset.UTC).schedule())
            .startedAt(Instant.now().minus(Duration.ofDays(2))).begin(Void.class)).attempt();
        if (startsFirst) {
            start(STANDBY, cron);
            await(() -> server.run("-o", "json", "who", "nightly").contains("\"waiter_count\": 1"));
        }
        switch (end) {
            case "crash" -> server.loseLock("nightly");
            case "fail" -> attempt.failed();
            default -> attempt.done(null);
        }
        start(STANDBY, cron);
        awaitStartup();
        assertEquals(Collections.nCopies(runs, attempt.scheduledAt().orElseThrow()), times);
    }

    @ParameterizedTest
    @ValueSource(strings = {"throws", "restores the flag", "swallows"})
    void aMethodThatSpringInterruptsIsInterrupted(String reaction) throws Exception {
        var instance = start(STANDBY, cron, "spring.lifecycle.timeout-per-shutdown-phase=1ms",
            "lockkeeper.ttl=60s");
        awaitStartup();
        events.work = () -> {
            try {
                new CountDownLatch(1).await();
            } catch (InterruptedException interrupt) {
                if (reaction.equals("throws")) {
                    throw interrupt;
                } else if (!reaction.equals("swallows")) {
                    Thread.currentThread().interrupt();
                }
            }
            return null;
        };
        instance.getBean(ThreadPoolTaskScheduler.class)
            .execute(instance.getBean(RunOnceTest.Job.class)::run);
        await(() -> events.all.contains("run"));
        instance.close();
        assertEquals(OnceRecord.State.INTERRUPTED, state("nightly"));
    }

    @Test
    void aMethodThatItsSchedulerLetsFinishIsCompleted() throws Exception {
        var instance = start(STANDBY, cron, "lockkeeper.ttl=60s",
            "spring.task.scheduling.shutdown.await-termination=true",
            "spring.task.scheduling.shutdown.await-termination-period=60s");
        awaitStartup();
        var scheduler = instance.getBean(ThreadPoolTaskScheduler.class);
        events.work = () -> {
            await(scheduler.getScheduledExecutor()::isShutdown);
            return null;
        };
        scheduler.execute(instance.getBean(RunOnceTest.Job.class)::run);
        await(() -> events.all.contains("run"));
        instance.close();
        assertEquals(OnceRecord.State.COMPLETED, state("nightly"));
    }

    @Test
    void anApplicationFailsOnTheKeyOfAnotherUnlessItHasAPrefix() throws Exception {
        List<Class<?>> job = List.of(RunOnceTest.Job.class);
        String shipping = "spring.application.name=shipping";
        Runnable billing =
            start(job, cron, "spring.application.name=billing").getBean(RunOnceTest.Job.class)::run;
        RunOnceTest.Job other = start(job, cron, shipping).getBean(RunOnceTest.Job.class);
        CountDownLatch finish = block(billing);
        assertMessage("lockkeeper.key-prefix", other::run);
        finish.countDown();
        await(() -> state("nightly") == OnceRecord.State.COMPLETED);
        assertMessage("lockkeeper.key-prefix", other::run);
        billing.run();
        for (String prefix : List.of("", "shipping/")) {
            start(job, cron, shipping, "lockkeeper.key-prefix=" + prefix)
                .getBean(RunOnceTest.Job.class).run();
        }
        assertEquals(2, Collections.frequency(events.all, "run"));
    }

    /** Each call holds the lock while it reads the record, even if it is then refused. */
    @ParameterizedTest
    @ValueSource(strings = {"billing", "shipping"})
    void aHolderWithoutARunDoesNotOwnTheKey(String holder) throws Exception {
        List<Class<?>> job = List.of(RunOnceTest.Job.class);
        RunOnceTest.Job billing =
            start(job, cron, "spring.application.name=billing").getBean(RunOnceTest.Job.class);
        RunOnceTest.Job shipping =
            start(job, cron, "spring.application.name=shipping").getBean(RunOnceTest.Job.class);
        billing.run();
        var request = server.newClient().lock("nightly").purpose("@RunOnce in " + holder);
        try (var _ = request.acquire()) {
            billing.run();
            assertMessage("lockkeeper.key-prefix", shipping::run);
        }
        assertEquals(1, Collections.frequency(events.all, "run"));
    }

    @Test
    void tasksThatCannotBeToldApartFailAtStartup() {
        assertStartFails("cannot identify the scheduled task",
            List.of(RunOnceTest.Scheduling.class, Locked.class, Unlocked.class), cron);
    }

    /** An instance of 0.4.0 stores these expressions as {@link ExtendedCron} does. */
    @ParameterizedTest
    @CsvSource({"0 0 3 L * *, true", "0 0 3 L * *, false", "45 0 3 ? * FRI#1, true",
        "45 0 3 ? * FRI#1, false"})
    void aRollingDeploymentFromAStoredSpringExpressionRunsATimeOnce(String text,
            boolean isOldFirst) throws Exception {
        ExtendedCron old = ExtendedCron.parse(text, ZoneOffset.UTC);
        Instant time = old.timeOf(Instant.now());
        List<Instant> times = new CopyOnWriteArrayList<>();
        events.work = () -> times.add(CurrentLock.scheduledAt());
        Callable<?> callOld = () -> {
            server.newClient().once("nightly").schedule(old.scheduleAt(time, Duration.ZERO))
                .startedAt(time).changeSchedule().run(String.class, lease -> {
                    times.add(lease.scheduledAt().orElseThrow());
                    return "";
                });
            // The release is asynchronous, and a call that finds the lock busy stores no schedule.
            await(() -> server.run("-o", "json", "who", "nightly").contains("\"holders\": []"));
            return null;
        };
        if (isOldFirst) {
            callOld.call();
        }
        var job = start(List.of(RunOnceTest.Job.class), "cron=" + text)
            .getBean(RunOnceTest.Job.class);
        runPlanned(job::run);
        callOld.call();
        runPlanned(job::run);
        assertEquals(List.of(time), times);
        assertTrue(record("nightly").orElseThrow().expression().startsWith("kubernetes: "));
        assertEquals("nightly  completed", server.run("once", "check", "nightly").strip());
    }

    private static void awaitStartup() throws InterruptedException {
        for (Thread thread : Thread.getAllStackTraces().keySet()) {
            if (thread.getName().equals("lockkeeper-job-nightly")) {
                thread.join();
            }
        }
    }
}
