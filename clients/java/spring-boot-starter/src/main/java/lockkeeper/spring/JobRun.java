package lockkeeper.spring;

import java.util.concurrent.CancellationException;
import lockkeeper.spring.batch.BatchRun;
import lockkeeper.spring.jpa.OpenInView;
import lockkeeper.spring.support.Frame;
import lockkeeper.spring.support.Run;
import org.aopalliance.intercept.MethodInvocation;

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
    private final Thread thread = Thread.currentThread();
    private final Run run;
    private volatile boolean wasInterrupted;

    JobRun(Run run) {
        this.run = run;
    }

    void run(Instance instance, ScheduledJob job, MethodInvocation invocation) throws Exception {
        Frame frame = new Frame(run.lease(), run, Frame.current());
        BatchRun batch = instance.batch.begin(frame, job.batchJobs());
        instance.runs.add(this);
        try {
            try {
                batch.prepare();
                OpenInView.apply(job.entities(), job.method(), invocation.getArguments());
                frame.call(invocation::proceed);
            } catch (InterruptedException interrupt) {
                wasInterrupted = true;
                throw interrupt;
            } finally {
                batch.awaitEnd(wasInterrupted || !run.lease().isHeld());
            }
            boolean hasCompletedJob = batch.requireCompleted();
            if (!hasCompletedJob && wasToldToStop()) {
                throw new CancellationException(job.name() + " returned after its thread was "
                    + "interrupted, so its run is recorded as interrupted");
            }
        } finally {
            instance.runs.remove(this);
            batch.clear();
            if (wasToldToStop() || instance.isClosing()) {
                run.lease().markInterrupted();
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
        return (wasInterrupted || thread.isInterrupted()) && run.lease().isHeld();
    }
}
