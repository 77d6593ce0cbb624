package lockkeeper.spring.batch;

import java.util.Collection;
import java.util.List;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.function.Predicate;
import lockkeeper.spring.Takeover;
import lockkeeper.spring.support.Run;
import org.springframework.aop.framework.AopProxyUtils;
import org.springframework.batch.core.BatchStatus;
import org.springframework.batch.core.repository.JobRepository;

/** Applies {@link Takeover} to the launches of a run. */
final class BatchTakeover {
    private static final String ATTEMPT = "lockkeeper.attempt";
    private static final int ATTEMPTS_MAX = 1_000;

    private final BatchRun batch;
    private final Run run;
    private final Takeover choice;
    /** The executions of earlier attempts and tries that no launch has continued yet. */
    private final List<Execution> earlier = new CopyOnWriteArrayList<>();
    /** The jobs whose parameters are known to be the same in every attempt. */
    private final Set<String> continued = ConcurrentHashMap.newKeySet();
    private volatile boolean isRepeat;

    BatchTakeover(BatchRun batch) {
        this.batch = batch;
        run = batch.run;
        choice = batch.declared.takeover();
        isRepeat = run.time().equals(run.unfinishedTime());
    }

    void recover() throws InterruptedException {
        BatchTransactions.abortEarlier(run, batch.jobs.context);
        for (JobRepository repository : repositories()) {
            for (String job : batch.declared.names()) {
                earlier.addAll(new BatchRecovery(run, repository).recoverInstances(job));
            }
        }
        for (Execution execution : earlier) {
            if (execution.is(BatchStatus.STOPPED) && run.followsFailure()) {
                throw new IllegalStateException("not continuing " + execution.describe() + ", "
                    + "which was stopped on purpose. To continue, call its method directly");
            }
        }
        earlier.removeIf(execution -> choice != Takeover.RESUME);
        earlier.forEach(this::requireNoObstacle);
    }

    void inherit(Collection<Execution> precedingTry) {
        isRepeat |= !precedingTry.isEmpty();
        earlier.addAll(precedingTry);
        continued.clear();
    }

    /** Prepares a launch, and returns the completed execution that replaces it, or null. */
    Execution plan(Launch launch, boolean isRelaunch) throws InterruptedException {
        String job = launch.job.name();
        launch.obstacle = obstacleOf(launch);
        if (isRepeat || choice == Takeover.START_OVER) {
            requireNoObstacle(job, launch.obstacle);
        }
        Execution last = lastOf(launch);
        Predicate<Execution> isEarlier =
            it -> isRepeat && !isRelaunch && it != null && run.time().equals(it.timeFor(run));
        if (choice == Takeover.RESUME) {
            return resume(launch, isEarlier.test(last) ? last : null);
        }
        earlier.removeIf(execution -> execution.job().name().equals(job));
        if (choice == Takeover.UNDECLARED && wouldRestart(last)) {
            throw BatchJobs.refuse(job, "it would restart " + last.describe() + ", and "
                + batch.declared.method() + " does not declare how. " + DeclaredJobs.CHOICES);
        }
        // The attempts are numbered, so that a later run finds the one that has completed. A job
        // without parameters is meant to run at every scheduled time.
        Object requested = launch.parameters;
        for (int attempt = 2; choice == Takeover.START_OVER && (wouldRestart(last)
                || isEarlier.test(last) && !last.isRunning()); attempt++) {
            if (attempt > ATTEMPTS_MAX) {
                throw BatchJobs.refuse(job, ATTEMPTS_MAX + " attempts with its parameters failed");
            }
            launch.parameters = BatchApi.INSTANCE.with(requested, ATTEMPT,
                (BatchApi.INSTANCE.identifying(requested).isEmpty() ? run.time() + " " : "")
                    + attempt);
            last = lastOf(launch);
        }
        return null;
    }

    private static boolean wouldRestart(Execution last) {
        return last != null && !last.isRunning() && !last.is(BatchStatus.COMPLETED)
            && !last.is(BatchStatus.ABANDONED);
    }

    private Execution resume(Launch launch, Execution last) {
        String job = launch.job.name();
        if (last == null) {
            for (Execution other : earlier) {
                if (other.job().name().equals(job) && !continued.contains(job)) {
                    throw BatchJobs.refuse(job, "it cannot resume " + other.describe() + ": its "
                        + "parameters " + other.job().parameters() + " are now " + launch.parameters
                        + ". Derive them from CurrentLock.scheduledAt(), or use START_OVER");
                }
            }
            return null;
        }
        requireNoObstacle(last);
        continued.add(job);
        earlier.removeIf(other -> other.instance().equals(launch.instance));
        if (last.is(BatchStatus.COMPLETED)) {
            return last;
        }
        BatchRun.LOG.info("Resuming " + last.describe() + " for " + run.key());
        return null;
    }

    void requireNoObstacle(Execution execution) {
        requireNoObstacle(execution.job().name(), execution.get(Execution.OBSTACLE));
    }

    private void requireNoObstacle(String job, String obstacle) {
        if (!obstacle.isEmpty()) {
            throw new IllegalStateException("onTakeover = " + choice + " cannot work for the Batch "
                + "job " + job + ", because " + obstacle
                + (choice == Takeover.RESUME ? ". If the job is idempotent, use START_OVER" : ""));
        }
    }

    /** Returns the earlier executions that neither completed nor were continued. */
    List<Execution> unfinished() {
        return earlier.stream()
            .filter(it -> !it.is(BatchStatus.COMPLETED) && !it.is(BatchStatus.ABANDONED)).toList();
    }

    void clear() {
        earlier.clear();
    }

    private String obstacleOf(Launch launch) {
        if (choice != Takeover.UNDECLARED && launch.parameters == null && !launch.isNextInstance) {
            return "of the way it is launched. Pass the Job and its JobParameters to a JobOperator "
                + "or JobLauncher that is a bean";
        }
        if (choice != Takeover.RESUME) {
            return "";
        }
        if (repositories().stream().allMatch(repository -> AopProxyUtils
                .ultimateTargetClass(repository).getSimpleName().startsWith("Resourceless"))) {
            return "its job repository stores no checkpoints. Use spring-boot-starter-batch-jdbc";
        }
        return launch.isNextInstance ? "its incrementer starts a new instance in every attempt. "
                + "Remove it, and derive the parameters from CurrentLock.scheduledAt()"
            : launch.job.isRestartable() ? "" : "it is not restartable. Remove preventRestart()";
    }

    private Execution lastOf(Launch launch) throws InterruptedException {
        for (JobRepository repository : repositories()) {
            Execution last = launch.parameters == null ? null
                : BatchApi.INSTANCE.last(repository, launch.job.name(), launch.parameters);
            if (last != null && last.instance()
                    .equals(Execution.instance(launch.job.name(), launch.parameters))) {
                return new BatchRecovery(run, repository).recover(last);
            }
        }
        return null;
    }

    private List<JobRepository> repositories() {
        return batch.jobs.context.getBeanProvider(JobRepository.class).stream().toList();
    }
}
