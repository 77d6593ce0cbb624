package lockkeeper.spring;

import java.util.Map;
import org.springframework.aop.framework.AopProxyUtils;
import org.springframework.aop.scope.ScopedObject;
import org.springframework.beans.factory.support.ScopeNotActiveException;

/**
 * Detects steps that Spring Batch would restart from a wrong checkpoint. Batch has no accessors for
 * a step's settings, so this class reads their fields.
 */
final class BatchSteps {
    private BatchSteps() { }

    static boolean isInMemory(Foreign repository) {
        return AopProxyUtils.ultimateTargetClass(repository.value()).getSimpleName()
            .startsWith("Resourceless");
    }

    static void requireReliableCheckpoints(Foreign repository, BatchRecord earlier, Foreign job) {
        if (!job.has("getStep") || isInMemory(repository)) {
            return;
        }
        try {
            check(repository, earlier, job);
        } catch (ScopeNotActiveException hasJobScopedStep) {
            BatchExecution.JOBS.call("register", earlier.execution());
            try {
                check(repository, earlier, job);
            } finally {
                BatchExecution.JOBS.call("release");
            }
        }
    }

    private static void check(Foreign repository, BatchRecord earlier, Foreign job) {
        for (BatchRecord execution : earlier.steps()) {
            String name = execution.execution().call("getStepName").toString();
            Foreign step = execution.is("COMPLETED") ? new Foreign(null) : find(job, name);
            if (execution.is("FAILED") && step.kind().equals("ChunkOrientedStep")
                    && step.field("transactionManager").kind().startsWith("Resourceless")) {
                throw unreliable(earlier, name, "it does not write its items and its checkpoint in "
                    + "one transaction. Give the step the database's transactionManager(...)");
            }
            if (step.field("stepOperations").kind().equals("TaskExecutorRepeatTemplate")
                    && hasPosition(repository.call("getLastStepExecution",
                        earlier.execution().call("getJobInstance"), name))) {
                throw unreliable(earlier, name, "its threads share one reader position. Partition "
                    + "the step, or read only unprocessed items with saveState(false)");
            }
        }
    }

    /** A partition is named after its manager step or its worker step, followed by a colon. */
    private static Foreign find(Foreign job, String name) {
        for (Foreign candidate : job.call("getStepNames").list()) {
            Foreign step = job.call("getStep", candidate);
            step = step.value() instanceof ScopedObject ? step.call("getTargetObject") : step;
            Foreign worker = step.field("partitionHandler").field("step");
            if (name.equals(candidate.toString())) {
                return step;
            }
            if (name.startsWith(step.field("stepExecutionSplitter").call("getStepName") + ":")) {
                return worker;
            }
        }
        return new Foreign(null);
    }

    private static boolean hasPosition(Foreign step) {
        return new BatchRecord(step).context().call("entrySet").list().stream().anyMatch(
            entry -> ((Map.Entry<?, ?>) entry.value()).getKey().toString().endsWith("read.count"));
    }

    private static IllegalStateException unreliable(BatchRecord job, String step, String reason) {
        return new IllegalStateException("cannot resume " + job + ": the step " + step
            + " could repeat or skip items, because " + reason);
    }
}
