package lockkeeper.spring;

import java.time.Duration;
import java.time.Instant;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.TreeMap;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.FutureTask;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;
import org.apache.commons.logging.Log;
import org.apache.commons.logging.LogFactory;

/**
 * Ends the executions that earlier holders of a key left running in one job repository. Each chunk
 * updates its step's row with a version check, so a former holder commits no chunk afterwards.
 */
record BatchRecovery(JobRun run, Foreign repository) {
    private static final Log LOG = LogFactory.getLog(RunOnce.class);
    private static final int PAGE = 50;
    private static final int INSTANCES_MAX = 100_000;
    /** The largest difference between two time zones. */
    private static final Duration ZONES = Duration.ofHours(26);
    private static final Duration TIMEOUT_MIN = Duration.ofSeconds(5);

    /** Returns the last execution of a job instance, or null. */
    BatchRecord load(String name, BatchParameters parameters) {
        Foreign execution = repository.call("getLastJobExecution", name, parameters.all());
        return execution.isNull() ? null : new BatchRecord(execution);
    }

    /** Recovers the key's recent instances, and returns those of the run's time, oldest first. */
    List<BatchRecord> recoverInstances(String name) throws InterruptedException {
        Map<Long, BatchRecord> found = new TreeMap<>();
        boolean isLastPage = false;
        for (int offset = 0; !isLastPage; offset += PAGE) {
            if (offset >= INSTANCES_MAX) {
                throw new IllegalStateException("cannot search more than " + INSTANCES_MAX
                    + " recent instances of the Batch job " + name + "; delete old instances");
            }
            List<Foreign> page = repository.call(isBatch6() ? "getJobInstances"
                : "findJobInstancesByName", name, offset, PAGE).list();
            isLastPage = page.size() < PAGE;
            for (Foreign instance : page) {
                BatchRecord last = recover(lastOf(name, instance));
                Instant time = last == null ? null : last.timeFor(run);
                if (run.time.equals(time)) {
                    found.put((Long) instance.call("getInstanceId").value(), last);
                } else if (last != null && (time != null ? time : last.createdAt().plus(ZONES))
                        .isBefore(run.unfinishedTime)) {
                    isLastPage = true;
                    break;
                }
            }
        }
        return List.copyOf(found.values());
    }

    /** Returns the current state of {@code record}, which may be null. */
    BatchRecord recover(BatchRecord record) throws InterruptedException {
        if (!isAbandoned(record)) {
            return record;
        }
        LOG.warn("Marking " + record + " as FAILED, because it lost the lock " + run.job.name());
        // A row lock of the former holder can block the driver, which ignores interrupts.
        FutureTask<BatchRecord> task = new FutureTask<>(() -> fail(record));
        Thread thread = new Thread(task, "lockkeeper-batch-recovery");
        thread.setDaemon(true);
        thread.start();
        try {
            return task.get(Math.max(TIMEOUT_MIN.toMillis(), run.job.timeout().toMillis()),
                TimeUnit.MILLISECONDS);
        } catch (ExecutionException | TimeoutException error) {
            throw new IllegalStateException("cannot recover " + record + ". If its instance is "
                + "frozen in a transaction, end that database session, and give the database an "
                + "idle transaction timeout below the timeout of @RunOnce", error);
        } finally {
            task.cancel(true);
        }
    }

    /** Fails the job first, which stops new steps, and then each step that is still running. */
    private BatchRecord fail(BatchRecord first) throws InterruptedException {
        BatchRecord job = first;
        Backoff backoff = new Backoff(null);
        while (isAbandoned(job) && !Thread.interrupted()) {
            try {
                for (BatchRecord part : job.isRunning() || job.is("STOPPED") ? List.of(job)
                        : job.steps().stream().filter(BatchRecord::isRunning).toList()) {
                    part.fail("Lockkeeper recovered this execution after it lost its lock");
                    repository.call("update", part.execution());
                }
            } catch (RuntimeException error) {
                if (!Transactions.isVersionConflict(error) || !backoff.pause()) {
                    throw error;
                }
            }
            job = lastOf(job.jobName(), job.execution().call("getJobInstance"));
        }
        return job;
    }

    private boolean isAbandoned(BatchRecord job) {
        return job != null && job.wasStartedBefore(run) && !job.is("UNKNOWN")
            && (job.isRunning() || job.steps().stream().anyMatch(BatchRecord::isRunning));
    }

    private BatchRecord lastOf(String name, Foreign instance) {
        if (isBatch6()) {
            Foreign last = repository.call("getLastJobExecution", instance);
            return last.isNull() ? null : new BatchRecord(last);
        }
        // Batch 5 treats the name as a pattern, and lists executions without their contexts.
        return repository.call("findJobExecutions", instance).list().stream().limit(1)
            .map(BatchRecord::new).filter(any -> any.jobName().equals(name))
            .map(any -> load(name, any.parameters())).filter(Objects::nonNull).findAny()
            .orElse(null);
    }

    private boolean isBatch6() {
        return repository.has("getJobInstances");
    }
}
