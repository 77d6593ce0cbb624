package lockkeeper.spring;

import java.time.Instant;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.HashSet;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.locks.ReentrantLock;
import java.util.function.Supplier;
import org.apache.commons.logging.Log;
import org.apache.commons.logging.LogFactory;

/** Matches the launches of a run with the job instances that its earlier attempts started. */
final class BatchTakeover {
    private static final Log LOG = LogFactory.getLog(RunOnce.class);

    private final JobRun run;
    private final Instant start = Instant.now();
    private final ReentrantLock lock = new ReentrantLock();
    /** The earlier instances that no launch has matched yet, oldest first, by job name. */
    private final Map<String, List<BatchRecord>> unmatched = new HashMap<>();
    private final Set<Object> searched = new HashSet<>();
    private final Set<String> matchedJobs = new HashSet<>();

    BatchTakeover(JobRun run) {
        this.run = run;
    }

    void recoverAll(Foreign repository) throws InterruptedException {
        List<Foreign> names;
        try {
            names = repository.call("getJobNames").list();
        } catch (RuntimeException error) {
            // The method may not use Batch. If it does, its launch searches again.
            LOG.warn("Cannot read the Batch job repository: " + error.getMessage());
            return;
        }
        for (Foreign name : names) {
            candidates(repository, name.toString());
        }
    }

    /** Returns the last execution of the instance that a launch continues, or null. */
    BatchRecord find(Foreign repository, String name, BatchParameters requested,
            Supplier<Foreign> job) throws InterruptedException {
        if (run.isTakeover() && BatchSteps.isInMemory(repository)) {
            LOG.warn("The Batch job " + name + " starts over, because its job repository stores no "
                + "checkpoints. Unless the job is idempotent, use spring-boot-starter-batch-jdbc");
        }
        lock.lockInterruptibly();
        try {
            List<BatchRecord> candidates = candidates(repository, name);
            BatchRecovery recovery = new BatchRecovery(run, repository);
            BatchRecord same = recovery.recover(recovery.load(name, requested));
            BatchRecord found = same != null && isOfThisTime(same) ? same
                : same != null ? null : match(candidates, name, requested, job);
            if (found == null) {
                return null;
            }
            if (found.is("STOPPED") && run.followsFailure) {
                throw new IllegalStateException("not resuming " + found + ", which was stopped on "
                    + "purpose. To resume it, call the @RunOnce method directly");
            }
            // The fencing token as a parameter deliberately starts one instance for each attempt.
            boolean startsOver = !found.is("COMPLETED")
                && requested.identifying().values().stream().anyMatch(this::isToken);
            if (!startsOver && !found.is("COMPLETED")) {
                BatchSteps.requireReliableCheckpoints(repository, found, job.get());
                LOG.info("Resuming " + found + " for " + run.job.name());
            }
            // Attempts that started over have replaced their predecessors' instances.
            candidates.removeIf(it -> it.instance().equals(found.instance())
                || startsOver && isSameWork(it, requested, job.get()));
            matchedJobs.add(name);
            return startsOver ? null : found;
        } finally {
            lock.unlock();
        }
    }

    /** Returns the instances of earlier attempts that neither completed nor were restarted. */
    List<BatchRecord> unfinished() {
        return unmatched.values().stream().flatMap(List::stream)
            .filter(record -> !record.is("COMPLETED") && !record.is("ABANDONED")).toList();
    }

    void clear() {
        unmatched.clear();
    }

    /** An operator or an older release may have completed this time's instance without a mark. */
    private boolean isOfThisTime(BatchRecord record) {
        Instant time = record.timeFor(run);
        return time != null ? time.equals(run.time)
            : record.is("COMPLETED") && !record.parameters().identifying().isEmpty()
                && !record.createdAt().isBefore(run.time);
    }

    private List<BatchRecord> candidates(Foreign repository, String name)
            throws InterruptedException {
        List<BatchRecord> candidates = unmatched.computeIfAbsent(name, key -> new ArrayList<>());
        Object search = List.of(repository, name);
        if (run.unfinishedTime != null && !searched.contains(search)) {
            if (searched.isEmpty()) {
                PostgresTransactions.endEarlier(run);
            }
            candidates.addAll(new BatchRecovery(run, repository).recoverInstances(name));
            searched.add(search);
        }
        return candidates;
    }

    /** Whether a launch differs only in parameters that are new in every launch. */
    boolean isSameWork(BatchRecord earlier, BatchParameters requested, Foreign job) {
        return requested.differences(earlier.parameters()).stream().allMatch(name ->
            requested.isTimestamp(name, start) || isToken(requested.value(name))
                || requested.incrementedBy(job).contains(name));
    }

    private BatchRecord match(List<BatchRecord> candidates, String name, BatchParameters requested,
            Supplier<Foreign> job) {
        if (candidates.isEmpty()) {
            return null;
        }
        for (BatchRecord candidate : candidates) {
            if (isSameWork(candidate, requested, job.get())) {
                return candidate;
            }
        }
        // After a match, the parameters are known to be repeatable, so this is further work.
        if (matchedJobs.contains(name)) {
            return null;
        }
        BatchRecord last = candidates.get(candidates.size() - 1);
        throw new IllegalStateException("cannot continue " + last + ", because the parameters "
            + requested.differences(last.parameters()) + " have changed, and a new job instance "
            + "could repeat its work. Make the same launches in every attempt, and derive unique "
            + "parameters from CurrentLock.scheduledAt()");
    }

    private boolean isToken(Object value) {
        return String.valueOf(value).contains(Long.toString(run.lease.token()));
    }
}
