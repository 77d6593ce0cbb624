package lockkeeper.spring;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.sql.SQLException;
import java.time.Instant;
import java.util.ArrayDeque;
import java.util.List;
import java.util.Queue;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.FutureTask;
import lockkeeper.OnceRecord;
import lockkeeper.WorkInterruptedException;
import org.aopalliance.intercept.MethodInterceptor;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.CsvSource;
import org.junit.jupiter.params.provider.ValueSource;
import org.springframework.aop.framework.Advised;
import org.springframework.batch.core.job.JobExecution;
import org.springframework.batch.core.job.parameters.JobParametersBuilder;
import org.springframework.dao.CannotAcquireLockException;
import org.springframework.scheduling.annotation.Scheduled;
import org.springframework.transaction.TransactionSystemException;

/** Runs Batch jobs with a JDBC repository. compat/spring adds PostgreSQL and process faults. */
class BatchTest extends BatchApplications {
    /** Each call is another run. */
    static class Polling extends Nightly {
        @Override
        @Scheduled(cron = "-")
        @RunOnce(value = "nightly", jobs = "assign", onTakeover = Takeover.START_OVER)
        public void run() {
            super.run();
        }
    }

    @ParameterizedTest
    @CsvSource({"false, simple, fixed, true", "true, simple, fixed, false",
        "false, flow, fixed, false", "true, flow, fixed, true", "false, partitioned, fixed, true",
        "true, partitioned, fixed, false", "false, scoped, fixed, false",
        "false, shrinking, fixed, true", "true, shrinking, timestamp, false",
        "false, shrinking, incrementer, false"})
    void aSuccessorProcessesEachRemainingItemOnce(boolean isAsync, String shape, String style,
            boolean isFormerHolderSlow) throws Exception {
        Class<? extends Nightly> method =
            shape.equals("shrinking") ? StartingOver.class : Resuming.class;
        var former = runToGate(site(method, isAsync, shape, style));
        assertEquals(OnceRecord.State.RUNNING, state("nightly"));
        server.loseLock("nightly");
        if (!isFormerHolderSlow) {
            gate.complete(null);
            assertThrows(ExecutionException.class, former::get);
            assertEquals(List.of("FAILED"), statuses());
        }
        site(method, isAsync, shape, style).method.run();
        gate.complete(null);
        assertThrows(ExecutionException.class, former::get);
        assertDoneOnce(1);
        assertEquals(List.of("FAILED", "COMPLETED"), statuses());
    }

    @ParameterizedTest
    @ValueSource(booleans = {false, true})
    void aFailedExecutionFailsTheRun(boolean isAsync) throws Exception {
        Site site = site(Plain.class, isAsync);
        site.onItem = item -> Integer.parseInt("x");
        assertFails(site, "did not complete");
    }

    @Test
    void eachOfSeveralInstancesRunsOnce() throws Exception {
        Site site = site(Resuming.class, false);
        failAt(site, ITEMS + 5);
        site.body = () -> List.of(site.launch("a", "fixed"), site.launch("b", "fixed"));
        assertFails(site, "did not complete");
        site.body = () -> site.launch("a", "fixed");
        assertFails(site, "did not restart");
        site.body = () -> List.of(site.launch("a", "fixed"), site.launch("b", "fixed"),
            site.launch("c", "fixed"));
        site.method.run();
        assertDoneOnce(3);
    }

    @ParameterizedTest
    @ValueSource(classes = {Resuming.class, StartingOver.class})
    void aCompletedInstanceRunsAgainOnlyIfItStartsOver(Class<? extends Nightly> method)
            throws Exception {
        Site former = site(method, false);
        former.body = () -> {
            former.launch("a", "fixed");
            server.loseLock("nightly");
            return CurrentLock.lease().lost().join();
        };
        assertThrows(WorkInterruptedException.class, former.method::run);
        database.update("DELETE FROM done");
        site(method, false).method.run();
        assertDoneOnce(method == Resuming.class ? 0 : 1);
    }

    @ParameterizedTest
    @ValueSource(classes = {Resuming.class, StartingOver.class})
    void theMethodCanRepeatAFailedLaunch(Class<? extends Nightly> method) throws Exception {
        Site site = site(method, false, method == StartingOver.class ? "shrinking" : "", "fixed");
        failAt(site, 5);
        site.body = () -> List.of(site.launch("a", "fixed"), site.launch("a", "fixed"));
        site.method.run();
        assertDoneOnce(1);
    }

    @Test
    void aRestartWithoutADeclarationIsRefused() throws Exception {
        Site site = site(Plain.class, false, "shrinking", "fixed");
        failAt(site, 5);
        site.body = () -> List.of(site.launch("a", "fixed"), site.launch("a", "fixed"));
        assertFails(site, "Add onTakeover");
        assertEquals(List.of("FAILED"), statuses());
    }

    @Test
    void laterRunsSeeThatAnInstanceHasCompletedAfterStartingOver() throws Exception {
        Site site = site(Polling.class, false, "shrinking", "fixed");
        failAt(site, 5);
        assertMessage("x", site.method::run);
        site.method.run();
        site.method.run();
        assertEquals(List.of("FAILED", "COMPLETED"), statuses());
        assertEquals(ITEMS, database.update("DELETE FROM done"));
    }

    @Test
    void anInterruptAfterTheJobCompletedIsIgnored() throws Exception {
        Site site = site(Resuming.class, false);
        site.body = () -> {
            site.launch("a", "fixed");
            Thread.currentThread().interrupt();
            return null;
        };
        site.method.run();
        assertTrue(Thread.interrupted());
        assertDoneOnce(1);
    }

    @ParameterizedTest
    @CsvSource({"simple, timestamp, CurrentLock.scheduledAt()", "unknown, fixed, UNKNOWN",
        "simple, incrementer, CurrentLock.scheduledAt()", "single use, fixed, not restartable",
        "unreliable, fixed, checkpoint"})
    void anUnsafeRestartFailsWithItsCause(String shape, String style, String cause)
            throws Exception {
        runToGate(site(Resuming.class, false, shape, style));
        server.loseLock("nightly");
        if (shape.equals("unknown")) {
            database.update("UPDATE batch_step_execution SET status = 'UNKNOWN'");
        }
        assertFails(site(Resuming.class, false, shape, style), cause);
        assertEquals(1, statuses().size());
    }

    @ParameterizedTest
    @ValueSource(strings = {"single use", "unreliable", "own launcher"})
    void aJobThatCouldNotResumeFailsItsFirstRunAndIsNotRepeated(String shape) throws Exception {
        for (int attempt = 0; attempt < 2; attempt++) {
            Site site = site(Resuming.class, false, shape, "fixed");
            if (shape.equals("own launcher")) {
                site.operator = site.operator(site.repository, false);
            }
            assertFails(site, "RESUME cannot work");
            assertEquals(List.of("COMPLETED"), statuses());
        }
    }

    @Test
    void aManualRestartIsNotRecovered() throws Exception {
        Site site = site(Resuming.class, false);
        site.onItem = item -> Integer.parseInt("x");
        assertFails(site, "did not complete");
        Site manual = siteOf(start(List.of(Site.class), "url=" + url, "async=false"));
        manual.method = new FutureTask<>(() -> manual.launch("a", "fixed"));
        var restart = runToGate(manual);
        assertFails(site, "already running");
        gate.complete(null);
        restart.get();
        site.method.run();
        assertDoneOnce(1);
    }

    @Test
    void onlySerializationFailuresOfALaunchAreRetried() throws Exception {
        Site site = site(Resuming.class, false);
        Queue<RuntimeException> errors = new ArrayDeque<>(List.of(
            new TransactionSystemException("disk full", new SQLException("", "53100")),
            new CannotAcquireLockException("conflict in a statement"),
            new TransactionSystemException("conflict at commit", new SQLException("", "40001"))));
        ((Advised) site.repository).addAdvice((MethodInterceptor) call -> {
            Object result = call.proceed();
            if (call.getMethod().getName().startsWith("createJob") && !errors.isEmpty()) {
                throw errors.remove();
            }
            return result;
        });
        assertFails(site, "disk full");
        site.method.run();
        assertTrue(errors.isEmpty());
        assertDoneOnce(1);
        assertEquals(List.of("COMPLETED"), statuses());
    }

    @Test
    void onlyADirectCallResumesAJobThatAnOperatorStopped() throws Exception {
        Site site = site(Resuming.class, false);
        site.onItem = item -> {
            atGate.countDown();
            gate.join();
        };
        var run = CompletableFuture.runAsync(site.method, task -> new Thread(task).start());
        atGate.await();
        JobExecution execution = site.repository.getLastJobExecution("assign",
            new JobParametersBuilder().addString("tenant", "a").toJobParameters());
        var stop = new FutureTask<>(() -> {
            site.operator.stop(execution);
            return null;
        });
        new Thread(stop).start();
        await(() -> stop.isDone() || !statuses().contains("STARTED"));
        gate.complete(null);
        stop.get();
        assertThrows(ExecutionException.class, run::get);
        assertEquals(List.of("STOPPED"), statuses());

        Site standby = site(Resuming.class, false);
        Runnable directCall = standby.method;
        standby.method = () -> new Tick(Tick.Kind.DUE, Instant.now()).run(directCall);
        assertFails(standby, "stopped on purpose");
        assertEquals(List.of("STOPPED"), statuses());
        directCall.run();
        assertDoneOnce(1);
    }
}
