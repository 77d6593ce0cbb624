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
import java.util.concurrent.atomic.AtomicInteger;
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
import org.springframework.transaction.TransactionSystemException;

/** Runs Batch jobs with a JDBC repository. compat/spring adds PostgreSQL and process faults. */
class BatchTest extends BatchApplications {
    @ParameterizedTest
    @CsvSource({"false, simple, fixed, true", "true, simple, millis, false",
        "false, flow, date, false", "true, flow, incrementer, true",
        "false, partitioned, local, true", "true, partitioned, text, false",
        "false, scoped, fixed, false", "false, lambda, millis, true",
        "false, background, millis, false"})
    void aSuccessorResumesFromTheCheckpoint(boolean isAsync, String shape, String style,
            boolean isFormerHolderSlow) throws Exception {
        var former = runToGate(site(isAsync, shape, style));
        assertEquals(OnceRecord.State.RUNNING, state("nightly"));
        server.loseLock("nightly");
        if (!isFormerHolderSlow) {
            gate.complete(null);
            assertThrows(ExecutionException.class, former::get);
            assertEquals(List.of("FAILED"), statuses());
        }
        site(isAsync, shape, style).method.run();
        gate.complete(null);
        assertThrows(ExecutionException.class, former::get);
        assertDoneOnce(1);
        assertEquals(List.of("FAILED", "COMPLETED"), statuses());
    }

    @ParameterizedTest
    @ValueSource(booleans = {false, true})
    void aFailedExecutionFailsTheRun(boolean isAsync) throws Exception {
        Site site = site(isAsync, "simple", "fixed");
        site.onItem = item -> Integer.parseInt("x");
        assertFails(site, "did not complete");
    }

    @ParameterizedTest
    @ValueSource(strings = {"fixed", "millis"})
    void eachOfSeveralInstancesRunsOnce(String style) throws Exception {
        Site site = site(false, "simple", style);
        AtomicInteger items = new AtomicInteger();
        site.onItem = item -> Integer.parseInt(items.incrementAndGet() == ITEMS + 5 ? "x" : "1");
        site.body = () -> List.of(site.launch("a", style), site.launch("b", style));
        assertFails(site, "did not complete");
        site.body = () -> site.launch("a", style);
        assertFails(site, "did not restart");
        site.body = () ->
            List.of(site.launch("a", style), site.launch("b", style), site.launch("c", style));
        site.method.run();
        assertDoneOnce(3);
    }

    @ParameterizedTest
    @ValueSource(strings = {"fixed", "incrementer"})
    void aCompletedInstanceIsASuccess(String style) throws Exception {
        Site former = site(false, "simple", style);
        former.body = () -> {
            former.launch("a", style);
            server.loseLock("nightly");
            return CurrentLock.lease().lost().join();
        };
        assertThrows(WorkInterruptedException.class, former.method::run);
        site(false, "simple", style).method.run();
        assertDoneOnce(1);
    }

    @Test
    void aNonIdentifyingParameterTellsLaunchesApart() throws Exception {
        Site site = site(false, "simple", "inbox");
        AtomicInteger items = new AtomicInteger();
        site.onItem = item -> Integer.parseInt(items.incrementAndGet() == ITEMS + 5 ? "x" : "1");
        site.body = () -> List.of(site.launch("a", "inbox"), site.launch("b", "inbox"));
        assertFails(site, "did not complete");
        site.body = () -> List.of(site.launch("b", "inbox"), site.launch("c", "inbox"));
        site.method.run();
        assertDoneOnce(3);
    }

    @Test
    void aRetryWithANewTimestampContinuesTheInstance() throws Exception {
        Site site = site(false, "simple", "millis");
        AtomicInteger items = new AtomicInteger();
        site.onItem = item -> Integer.parseInt(items.incrementAndGet() == 5 ? "x" : "1");
        site.body = () -> List.of(site.launch("a", "millis"), site.launch("a", "millis"));
        site.method.run();
        assertDoneOnce(1);
    }

    @Test
    void anInterruptAfterTheJobCompletedIsIgnored() throws Exception {
        Site site = site(false, "simple", "fixed");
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
    @CsvSource({"simple, random, CurrentLock.scheduledAt()", "single use, fixed, not restartable",
        "unreliable, fixed, could repeat or skip", "unknown, millis, UNKNOWN"})
    void anUnsafeRestartFailsWithItsCause(String shape, String style, String cause)
            throws Exception {
        runToGate(site(false, shape, style));
        server.loseLock("nightly");
        if (shape.equals("unknown")) {
            database.update("UPDATE batch_step_execution SET status = 'UNKNOWN'");
        }
        assertFails(site(false, shape, style), cause);
        assertEquals(1, statuses().size());
    }

    @Test
    void aTokenParameterStartsOneInstancePerAttempt() throws Exception {
        Site site = site(false, "simple", "token");
        site.onItem = item -> Integer.parseInt("x");
        assertFails(site, "did not complete");
        assertFails(site, "did not complete");
        site(false, "simple", "token").method.run();
        assertDoneOnce(1);
        assertEquals(3, database.queryForList("SELECT * FROM batch_job_instance").size());
    }

    @Test
    void aManualRestartIsNotRecovered() throws Exception {
        Site site = site(false, "simple", "fixed");
        site.onItem = item -> Integer.parseInt("x");
        assertFails(site, "did not complete");
        Site manual = site(false, "simple", "fixed");
        manual.method = new FutureTask<>(manual.body);
        var restart = runToGate(manual);
        assertFails(site, "already running");
        gate.complete(null);
        restart.get();
        site.method.run();
        assertDoneOnce(1);
    }

    @Test
    void onlySerializationFailuresOfALaunchAreRetried() throws Exception {
        Site site = site(false, "simple", "fixed");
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
        Site site = site(false, "simple", "fixed");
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

        Site standby = site(false, "simple", "fixed");
        Runnable directCall = standby.method;
        standby.method = () -> new Tick(Tick.Kind.DUE, Instant.now()).run(directCall);
        assertFails(standby, "stopped on purpose");
        assertEquals(List.of("STOPPED"), statuses());
        directCall.run();
        assertDoneOnce(1);
    }
}
