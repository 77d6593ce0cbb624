package lockkeeper.spring;

import java.time.Instant;
import java.util.concurrent.CancellationException;
import lockkeeper.AttemptLease;
import org.aopalliance.intercept.MethodInvocation;
import org.springframework.aop.framework.AopProxyUtils;

/**
 * One attempt at a scheduled time. It lasts until the method and its Batch jobs have ended, and
 * decides what is recorded:
 *
 * <ul>
 * <li>completed, if the method returned, and its Batch jobs completed or it was not told to stop;
 * <li>otherwise interrupted, if it was told to stop or the application is shutting down;
 * <li>otherwise failed.
 * </ul>
 */
final class JobRun {
    final Instance instance;
    final ScheduledJob job;
    final AttemptLease lease;
    final Instant time;
    /** The time of the preceding attempt if that did not complete, and otherwise null. */
    final Instant unfinishedTime;
    /** Whether a scheduler is repeating an attempt that reported its own failure. */
    final boolean followsFailure;
    final BatchRun batch;

    final Thread thread = Thread.currentThread();
    /** Set before the run is published in {@link Instance#runs}. */
    Launches launches;
    private volatile boolean wasInterrupted;

    JobRun(Instance instance, ScheduledJob job, AttemptLease lease, Instant time,
            Instant unfinishedTime, boolean followsFailure) {
        this.followsFailure = followsFailure;
        this.instance = instance;
        this.job = job;
        this.lease = lease;
        this.time = time;
        this.unfinishedTime = unfinishedTime;
        batch = new BatchRun(this);
    }

    CurrentLock.Frame frame() {
        return new CurrentLock.Frame(lease, this, null);
    }

    boolean isTakeover() {
        return time.equals(unfinishedTime);
    }

    void run(MethodInvocation invocation) throws Exception {
        launches = instance.methods.requireAwaitedLaunches(
            AopProxyUtils.ultimateTargetClass(invocation.getThis()), job.method());
        instance.runs.add(this);
        instance.stoppedJobs.remove(job.method());
        try {
            try {
                batch.prepare();
                PersistenceContexts.refreshFor(job.method(),
                    () -> CurrentLock.proceed(invocation, lease, this));
            } catch (InterruptedException interrupt) {
                wasInterrupted = true;
                throw interrupt;
            } finally {
                batch.awaitEnd(wasInterrupted || !lease.isHeld());
            }
            boolean hasCompletedJob = batch.requireCompleted();
            if (!hasCompletedJob && wasToldToStop()) {
                throw new CancellationException(job.name() + " returned after its thread was "
                    + "interrupted, so its run is recorded as interrupted");
            }
        } finally {
            if (!lease.isHeld() || wasToldToStop()) {
                instance.stoppedJobs.add(job.method());
            }
            instance.runs.remove(this);
            batch.clear();
            if (wasToldToStop() || instance.isClosing()) {
                lease.markInterrupted();
            }
        }
    }

    /** Notes that the threads whose names match {@code pattern} are being interrupted. */
    void noteInterruptOf(String pattern) {
        if (thread.getName().matches(pattern)) {
            wasInterrupted = true;
        }
    }

    /** The client itself reports the interrupt of a lost lock or a hold limit. */
    private boolean wasToldToStop() {
        return (wasInterrupted || thread.isInterrupted()) && lease.isHeld();
    }
}
