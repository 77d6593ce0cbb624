package lockkeeper.spring.batch;

import java.time.Duration;
import java.time.Instant;
import java.time.ZoneOffset;
import java.util.ArrayList;
import java.util.Iterator;
import java.util.List;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.FutureTask;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;
import lockkeeper.spring.support.Backoff;
import lockkeeper.spring.support.Run;
import org.springframework.batch.core.BatchStatus;
import org.springframework.batch.core.ExitStatus;
import org.springframework.batch.core.repository.JobRepository;
import org.springframework.dao.OptimisticLockingFailureException;

/**
 * Ends the executions that earlier holders of a key left running in one job repository. Each chunk
 * updates its step's row with a version check, so a former holder commits no chunk afterwards.
 */
record BatchRecovery(Run run, JobRepository repository) {
    private static final int PAGE = 50;
    private static final int INSTANCES_MAX = 100_000;
    private static final Duration TIMEOUT_MIN = Duration.ofSeconds(5);

    /** Recovers the key's recent instances of a job, and returns those of the run's time. */
    List<Execution> recoverInstances(String job) throws InterruptedException {
        List<Execution> found = new ArrayList<>();
        for (int offset = 0; offset < INSTANCES_MAX; offset += PAGE) {
            Iterator<Execution> page =
                BatchApi.INSTANCE.recent(repository, job, offset, PAGE).iterator();
            for (int count = 0; count < PAGE; count++) {
                if (!page.hasNext()) {
                    return found;
                }
                Execution last = recover(page.next());
                Instant time = last == null ? null : last.timeFor(run);
                if (run.time().equals(time)) {
                    found.add(last);
                } else if (last != null && run.unfinishedTime().isAfter(time != null ? time
                        : last.job().createdAt().toInstant(ZoneOffset.MIN))) {
                    return found;
                }
            }
        }
        throw new IllegalStateException("cannot search more than " + INSTANCES_MAX
            + " recent instances of the Batch job " + job + "; delete old instances");
    }

    /** Returns the current state of {@code record}, which may be null. */
    Execution recover(Execution record) throws InterruptedException {
        if (!isAbandoned(record)) {
            return record;
        }
        BatchRun.LOG.warn(
            "Marking " + record.describe() + " as FAILED, because it lost the lock " + run.key());
        // A row lock of the former holder can block the driver, which ignores interrupts.
        FutureTask<Execution> task = new FutureTask<>(() -> fail(record));
        Thread thread = new Thread(task, "lockkeeper-batch-recovery");
        thread.setDaemon(true);
        thread.start();
        try {
            return task.get(Math.max(TIMEOUT_MIN.toMillis(), run.timeout().toMillis()),
                TimeUnit.MILLISECONDS);
        } catch (ExecutionException | TimeoutException error) {
            throw new IllegalStateException("cannot recover " + record.describe() + ". If its "
                + "instance is frozen in a transaction, end that database session, and give the "
                + "database an idle transaction timeout below the timeout of @RunOnce", error);
        } finally {
            task.cancel(true);
        }
    }

    /** Fails the job first, which stops new steps, and then each step that is still running. */
    private Execution fail(Execution first) throws InterruptedException {
        Execution job = first;
        Backoff backoff = new Backoff(null);
        while (isAbandoned(job) && !Thread.interrupted()) {
            try {
                for (Execution part : job.isRunning() || job.is(BatchStatus.STOPPED) ? List.of(job)
                        : job.steps().stream().filter(Execution::isRunning).toList()) {
                    part.fail(ExitStatus.FAILED.addExitDescription(
                        "Lockkeeper recovered this execution after it lost its lock"));
                    part.store(repository);
                }
            } catch (OptimisticLockingFailureException changed) {
                backoff.pause();
            }
            job = BatchApi.INSTANCE.last(repository, job.job().name(), job.job().parameters());
        }
        return job;
    }

    private boolean isAbandoned(Execution job) {
        return job != null && job.wasStartedBefore(run) && !job.is(BatchStatus.UNKNOWN)
            && (job.isRunning() || job.steps().stream().anyMatch(Execution::isRunning));
    }
}
