package lockkeeper.spring;

import java.lang.ref.ReferenceQueue;
import java.lang.ref.WeakReference;
import java.util.Map;
import java.util.Objects;
import java.util.concurrent.CancellationException;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.locks.Condition;
import java.util.concurrent.locks.ReentrantLock;
import java.util.stream.Stream;
import lockkeeper.LockkeeperException;
import org.aopalliance.intercept.MethodInvocation;
import org.apache.commons.logging.Log;
import org.apache.commons.logging.LogFactory;

/**
 * A job execution that a {@link RunOnce} method started in this process.
 *
 * <p>Once it has lost its lock or was stopped, it commits nothing except the fact that it failed.
 * Its other state is unreliable: a checkpoint in memory can be ahead of a chunk that rolled back,
 * and a flow can turn the failed step into a completed job.
 */
final class BatchExecution {
    private static final Log LOG = LogFactory.getLog(RunOnce.class);
    static final Foreign JOBS =
        Foreign.type(BatchBeans.PACKAGE + "scope.context.JobSynchronizationManager");
    private static final Foreign STEPS =
        Foreign.type(BatchBeans.PACKAGE + "scope.context.StepSynchronizationManager");
    /** An entry outlives its run for as long as any thread can still use the execution. */
    private static final Map<Identity, BatchExecution> ALL = new ConcurrentHashMap<>();
    private static final ReferenceQueue<Object> UNUSED = new ReferenceQueue<>();

    final CurrentLock.Frame frame;

    private final Identity identity;
    private final ReentrantLock lock = new ReentrantLock();
    private final Condition changed = lock.newCondition();
    /** The threads of the running steps, by the IDs of their executions. */
    private final Map<Object, Thread> steps = new ConcurrentHashMap<>();
    private int openTransactions;
    private volatile Thread thread;
    private volatile boolean hasEnded;
    private volatile boolean hasOutcome;
    private volatile boolean isStopped;

    /** Batch's own equality compares IDs, which different repositories reuse. */
    private static final class Identity extends WeakReference<Object> {
        private final int hash;

        Identity(Object execution, ReferenceQueue<Object> queue) {
            super(execution, queue);
            hash = System.identityHashCode(execution);
        }

        @Override
        public boolean equals(Object other) {
            return other == this
                || other instanceof Identity that && get() != null && get() == that.get();
        }

        @Override
        public int hashCode() {
            return hash;
        }
    }

    BatchExecution(BatchRecord record, CurrentLock.Frame frame) {
        this.frame = frame;
        identity = new Identity(record.execution().value(), UNUSED);
        Stream.generate(UNUSED::poll).takeWhile(Objects::nonNull).forEach(ALL::remove);
        ALL.put(identity, this);
    }

    /** Returns the observed execution of a job execution or step execution, or null. */
    static BatchExecution of(Foreign subject) {
        Foreign job = subject.has("getJobExecution") ? subject.call("getJobExecution") : subject;
        return ALL.get(new Identity(job.value(), null));
    }

    /** Returns the observed execution that the current thread works for, or null. */
    static BatchExecution current() {
        if (ALL.isEmpty()) {
            return null;
        }
        Foreign step = STEPS.call("getContext").call("getStepExecution");
        return of(step.isNull() ? JOBS.call("getContext") : step);
    }

    /** Throws if the execution must not commit. */
    void check() {
        frame.checkAll();
        if (isStopped || hasEnded) {
            throw new CancellationException("this Batch execution was stopped or taken over");
        }
    }

    /** Handles a write of the job repository about {@code subject}. */
    Object write(MethodInvocation invocation, Foreign subject) throws Throwable {
        BatchRecord record = new BatchRecord(subject);
        boolean isStep = subject.has("getJobExecution");
        boolean isStatus = invocation.getMethod().getName().equals("update");
        boolean isInChunk = Transactions.isActive();
        if (hasEnded && (!isStep || !record.isRunning() && !steps.containsKey(record.id()))) {
            // The application changes a finished execution.
            return invocation.proceed();
        }
        // Batch 5 also marks a step as stopped in the chunk that sees an interrupt.
        boolean isOutcome = isStatus && !isInChunk && (!record.isRunning()
            || !subject.call("getEndTime").isNull());
        if (isStatus && !isInChunk && record.is("STARTED")) {
            noteStart(record, isStep);
        }
        // A pending interrupt can make the connection pool or the driver reject the write.
        boolean isInterrupted = !isInChunk && Thread.interrupted();
        try {
            if (isOutcome) {
                writeOutcome(invocation, record, isStep);
            } else if (isInChunk || !invocation.getMethod().getName().endsWith("Context")) {
                return writeProgress(invocation, record, isStep && isStatus && !isInChunk);
            } else if (!isStep || mayCommit()) {
                Transactions.unchecked(invocation);
            }
            return null;
        } finally {
            if (isInterrupted) {
                Thread.currentThread().interrupt();
            }
        }
    }

    private Object writeProgress(MethodInvocation invocation, BatchRecord record,
            boolean startsStep) throws Throwable {
        BatchRecord job = job();
        boolean wasRunning = job.isRunning();
        try {
            check();
            Object result = invocation.proceed();
            // The repository copies the stored status, which a successor has set to FAILED.
            if (wasRunning && job.is("FAILED")) {
                isStopped = true;
                check();
            }
            return result;
        } catch (RuntimeException error) {
            // A changed version shows a takeover, even if this process has not yet seen the loss.
            isStopped |= Transactions.isVersionConflict(error);
            if (startsStep) {
                update(() -> steps.remove(record.id()));
            }
            throw error;
        }
    }

    private void writeOutcome(MethodInvocation invocation, BatchRecord record, boolean isStep)
            throws Throwable {
        if (record.is("UNKNOWN") && mayCommit()) {
            confirmLock();
        }
        boolean mayCommit = mayCommit();
        try {
            if (mayCommit) {
                Transactions.unchecked(invocation);
            } else if (isStep ? steps.containsKey(record.id()) : !hasOutcome) {
                record.fail("Lockkeeper stopped this execution after a lost lock or an interrupt");
                Transactions.unchecked(invocation);
            }
            hasOutcome |= !isStep;
        } catch (RuntimeException error) {
            isStopped |= Transactions.isVersionConflict(error);
            if (mayCommit) {
                throw error;
            }
            LOG.debug("The next attempt records that " + job() + " has ended", error);
        } finally {
            if (isStep) {
                update(() -> steps.remove(record.id()));
            } else if (thread == null) {
                update(() -> hasEnded = true);
            }
        }
    }

    /** A successor may have aborted the transaction, and UNKNOWN would prevent its restart. */
    private void confirmLock() {
        try {
            frame.run().lease.confirm();
        } catch (LockkeeperException unconfirmed) {
            isStopped = true;
        } catch (InterruptedException interrupt) {
            isStopped = true;
            Thread.currentThread().interrupt();
        }
    }

    private void noteStart(BatchRecord record, boolean isStep) {
        Foreign scope = JOBS.call("getContext");
        if (isStep) {
            steps.putIfAbsent(record.id(), Thread.currentThread());
        } else if (thread == null && of(scope) == this) {
            update(() -> thread = Thread.currentThread());
            // The job scope closes after the job's listeners and its last write.
            Runnable end = () -> update(() -> {
                hasEnded = thread == Thread.currentThread();
                thread = null;
            });
            scope.call("registerDestructionCallback", BatchExecution.class.getName(), end);
        }
    }

    void countTransactions(int change) {
        update(() -> openTransactions += change);
    }

    /** Interrupts the execution's threads. An execution that is still queued can never start. */
    void stop() {
        update(() -> {
            isStopped = true;
            job().steps().stream().filter(step -> steps.containsKey(step.id()))
                .forEach(step -> step.execution().call("setTerminateOnly"));
            Stream.concat(Stream.ofNullable(thread), steps.values().stream()).distinct()
                .forEach(Thread::interrupt);
        });
    }

    /** Waits for the job, and for the workers that an interrupted job leaves behind. */
    void awaitEnd() throws InterruptedException {
        lock.lock();
        try {
            while (thread != null || !hasEnded && !isStopped && job().isRunning()) {
                // A job with a repository of its own sends no signal.
                changed.await(1, TimeUnit.SECONDS);
            }
            while (!steps.isEmpty() || openTransactions > 0) {
                if (!isStopped) {
                    stop();
                }
                changed.await();
            }
        } finally {
            lock.unlock();
        }
    }

    private boolean mayCommit() {
        return !isStopped && !hasEnded && frame.isHeld();
    }

    private BatchRecord job() {
        return new BatchRecord(new Foreign(identity.get()));
    }

    private void update(Runnable change) {
        lock.lock();
        try {
            change.run();
            changed.signalAll();
        } finally {
            lock.unlock();
        }
    }
}
