package lockkeeper.spring.batch;

import lockkeeper.spring.batch.BatchApi.JobInfo;

/** A call that starts a job execution for a run. */
final class Launch {
    static final ThreadLocal<Launch> CURRENT = new ThreadLocal<>();

    final BatchRun owner;
    final JobInfo job;
    final boolean isNextInstance;
    final Thread thread = Thread.currentThread();
    /** Whether the run waits for the launching thread. */
    final boolean isAwaited;
    /** The instance that the caller requested, or null if the launcher derives it. */
    final Object instance;

    /** The parameters for the launcher, or null like {@link #instance}. */
    volatile Object parameters;
    volatile String obstacle = "";
    volatile LiveExecution execution;

    Launch(BatchRun owner, JobInfo job, Object parameters, boolean isNextInstance) {
        this.owner = owner;
        this.job = job;
        this.parameters = parameters;
        this.isNextInstance = isNextInstance;
        isAwaited = owner.jobs.current() == owner;
        instance = parameters == null ? null : Execution.instance(job.name(), parameters);
    }

    boolean hasCreated(Execution created) {
        return execution == null && job.name().equals(created.job().name())
            && (thread == Thread.currentThread() || created.job().parameters().equals(parameters));
    }
}
