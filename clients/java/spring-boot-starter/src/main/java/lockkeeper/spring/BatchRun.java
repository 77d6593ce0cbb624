package lockkeeper.spring;

import java.util.Arrays;
import java.util.List;
import java.util.Map;
import java.util.Queue;
import java.util.concurrent.CancellationException;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.ConcurrentLinkedQueue;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.Future;
import org.aopalliance.intercept.MethodInvocation;
import org.apache.commons.logging.LogFactory;

/** The Batch jobs of one {@link JobRun}. Without Spring Batch, it stays empty. */
final class BatchRun {
    private final JobRun run;
    private final BatchTakeover takeover;
    private final Queue<BatchExecution> executions = new ConcurrentLinkedQueue<>();
    /** Keeps the executions reachable, because {@link BatchExecution} does not. */
    private final Queue<BatchRecord> records = new ConcurrentLinkedQueue<>();
    /** The calls on other threads that may still start executions. */
    private final Queue<Future<?>> calls = new ConcurrentLinkedQueue<>();
    /** The last execution of each job instance. */
    private final Map<Object, BatchRecord> latest = new ConcurrentHashMap<>();
    /** The errors of launches, by their arguments. The method may only have logged them. */
    private final Map<Object, Exception> rejections = new ConcurrentHashMap<>();
    private final Map<String, Foreign> jobs = new ConcurrentHashMap<>();
    /** The decisions for launches in progress, which look their instance up several times. */
    private final Map<Object, BatchParameters> launching = new ConcurrentHashMap<>();

    /** Unwinds a launcher up to {@link #launch}. */
    private static final class AlreadyCompleted extends IllegalStateException {
        private static final long serialVersionUID = 1;

        private final transient BatchRecord record;

        AlreadyCompleted(BatchRecord record) {
            super(record + " has already run for this scheduled time. Declare the launcher as a "
                + "bean, so that it can return that execution");
            this.record = record;
        }
    }

    BatchRun(JobRun run) {
        this.run = run;
        takeover = new BatchTakeover(run);
    }

    /** Shuts out the executions of earlier attempts, before the method can read their data. */
    void prepare() throws InterruptedException {
        if (run.isTakeover() && BatchBeans.REPOSITORY.value() instanceof Class<?> type) {
            for (Object repository : run.instance.context.getBeanProvider(type)) {
                takeover.recoverAll(new Foreign(repository));
            }
        }
    }

    /** Handles a call of a launcher. */
    Object launch(MethodInvocation invocation) throws Throwable {
        List<Object> arguments = Arrays.asList(invocation.getArguments().clone());
        arguments.stream().filter(BatchBeans.JOB::isTypeOf).map(Foreign::new)
            .forEach(job -> jobs.put(job.call("getName").toString(), job));
        rejections.remove(arguments);
        var end = new CompletableFuture<Void>();
        include(end);
        try {
            Foreign result = new Foreign(invocation.proceed());
            if (result.has("getJobInstance") && BatchExecution.of(result) == null
                    && !result.call("getJobInstance").isNull()) {
                LogFactory.getLog(RunOnce.class).warn("Cannot stop or resume the Batch job of "
                    + run.job.name() + "; declare its JobRepository as a bean");
                observe(new BatchRecord(result));
            }
            return result.value();
        } catch (AlreadyCompleted completed) {
            return invocation.getMethod().getReturnType() == Long.class ? completed.record.id()
                : completed.record.execution().value();
        } catch (Exception error) {
            // A method may launch an instance on every run, and ignore that it has completed.
            if (!error.getClass().getSimpleName().startsWith("JobInstanceAlready")) {
                rejections.put(arguments, error);
            }
            throw error;
        } finally {
            end.complete(null);
        }
    }

    void include(Future<?> call) {
        calls.add(call);
    }

    /** Returns the parameters that a launch must use to continue this scheduled time's instance. */
    BatchParameters parametersFor(Foreign repository, String name, BatchParameters requested)
            throws InterruptedException {
        Object instance = requested.instanceOf(name);
        if (!latest.containsKey(instance) && !launching.containsKey(instance)) {
            BatchRecord earlier = retried(repository, name, requested);
            earlier = earlier != null ? earlier
                : takeover.find(repository, name, requested, () -> job(name));
            if (earlier != null) {
                latest.put(earlier.instance(), earlier);
            }
            if (earlier != null && earlier.is("COMPLETED")) {
                throw new AlreadyCompleted(earlier);
            }
            launching.put(instance,
                earlier == null ? requested : requested.identifiedAs(earlier.parameters()));
        }
        return launching.getOrDefault(instance, requested);
    }

    /**
     * Handles the method's own retry with a new timestamp. With takeovers, it returns the failed
     * instance to restart, so that a successor finds only one. Otherwise, the new one replaces it.
     */
    private BatchRecord retried(Foreign repository, String name, BatchParameters requested) {
        for (BatchRecord failed : latest.values()) {
            if (failed.is("FAILED") && failed.jobName().equals(name)
                    && takeover.isSameWork(failed, requested, job(name))) {
                if (run.job.takesOver() && !BatchSteps.isInMemory(repository)) {
                    BatchSteps.requireReliableCheckpoints(repository, failed, job(name));
                    return failed;
                }
                latest.remove(failed.instance());
            }
        }
        return null;
    }

    void observe(BatchRecord record) {
        records.add(record);
        latest.put(record.instance(), record);
        launching.values().remove(record.parameters());
        executions.add(new BatchExecution(record, CurrentLock.frame()));
    }

    /** Waits for all executions. An interrupt stops them, and stays pending. */
    void awaitEnd(boolean stops) {
        boolean isInterrupted = Thread.interrupted();
        while (!executions.isEmpty() || !calls.isEmpty()) {
            try {
                if (stops || isInterrupted) {
                    executions.forEach(BatchExecution::stop);
                    if (calls.stream().anyMatch(call -> !call.isDone())) {
                        rejections.put(calls, new CancellationException("the run was stopped"));
                    }
                    calls.clear();
                }
                if (!calls.isEmpty()) {
                    calls.element().get();
                    calls.remove();
                } else if (!executions.isEmpty()) {
                    executions.element().awaitEnd();
                    executions.remove();
                }
            } catch (ExecutionException impossible) {
                throw new AssertionError(impossible);
            } catch (InterruptedException interrupt) {
                isInterrupted = true;
            }
        }
        if (isInterrupted) {
            Thread.currentThread().interrupt();
        }
    }

    /** Throws unless every job instance of this time completed. Returns false if there is none. */
    boolean requireCompleted() {
        for (Exception error : rejections.values()) {
            throw incomplete("a Batch job could not start: " + error.getMessage(), error);
        }
        for (BatchRecord record : latest.values()) {
            if (!record.is("COMPLETED")) {
                throw incomplete(record + " did not complete",
                    record.execution().call("getAllFailureExceptions").list().stream()
                        .map(error -> (Throwable) error.value()).findFirst().orElse(null));
            }
        }
        for (BatchRecord record : takeover.unfinished()) {
            throw incomplete("the method did not restart " + record
                + ". It must launch the same jobs in every attempt", null);
        }
        return !latest.isEmpty();
    }

    /** Drops all references to the executions, because {@link BatchExecution} refers to the run. */
    void clear() {
        latest.clear();
        records.clear();
        rejections.clear();
        jobs.clear();
        takeover.clear();
    }

    private IllegalStateException incomplete(String reason, Throwable cause) {
        return new IllegalStateException("the run of " + run.job.name() + " for " + run.time
            + " is not complete, because " + reason, cause);
    }

    private Foreign job(String name) {
        return jobs.containsKey(name) ? jobs.get(name)
            : run.instance.context.getBeanProvider((Class<?>) BatchBeans.JOB.value()).stream()
                .map(Foreign::new).filter(job -> job.call("getName").toString().equals(name))
                .findFirst().orElse(new Foreign(null));
    }
}
