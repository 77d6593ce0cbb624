package lockkeeper.spring.batch;

import java.lang.ref.ReferenceQueue;
import java.lang.ref.WeakReference;
import java.util.Map;
import java.util.Objects;
import java.util.concurrent.CancellationException;
import java.util.concurrent.ConcurrentHashMap;
import java.util.stream.Stream;
import lockkeeper.LockkeeperException;
import lockkeeper.spring.Takeover;
import lockkeeper.spring.support.Frame;
import org.aopalliance.intercept.MethodInvocation;
import org.springframework.batch.core.BatchStatus;
import org.springframework.batch.core.ExitStatus;
import org.springframework.batch.core.scope.context.JobSynchronizationManager;
import org.springframework.dao.OptimisticLockingFailureException;
import org.springframework.transaction.support.TransactionSynchronizationManager;

/**
 * A job execution that a run started in this process.
 *
 * <p>Once it has lost its lock or was stopped, it commits nothing except the fact that it failed.
 * Its other state is unreliable: a checkpoint in memory can be ahead of a chunk that rolled back,
 * and a flow can turn the failed step into a completed job.
 */
final class LiveExecution implements Frame.Scope {
    /** An entry outlives its run for as long as any thread can still use the execution. */
    private static final Map<Identity, LiveExecution> ALL = new ConcurrentHashMap<>();
    private static final ReferenceQueue<Object> UNUSED = new ReferenceQueue<>();
    /** Is set while the thread writes a checkpoint that a successor would resume from. */
    private static final ThreadLocal<LiveExecution> CHECKPOINT = new ThreadLocal<>();

    static {
        Frame.findScopesWith(LiveExecution::current);
    }

    private final BatchRun owner;
    private final Frame frame;
    private final Identity identity;
    /** The threads of the running steps, by the IDs of their executions. */
    private final Map<Object, Thread> steps = new ConcurrentHashMap<>();
    private int openTransactions;
    private volatile Thread thread;
    private volatile boolean hasWritten;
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

    LiveExecution(Execution execution, BatchRun owner, Frame frame) {
        this.owner = owner;
        this.frame = frame;
        identity = new Identity(execution.job().execution(), UNUSED);
        Stream.generate(UNUSED::poll).takeWhile(Objects::nonNull).forEach(ALL::remove);
        ALL.put(identity, this);
    }

    /** Returns the live execution of a job or step, or null. {@code subject} may be null. */
    static LiveExecution of(Execution subject) {
        return subject == null ? null : ALL.get(new Identity(subject.job().execution(), null));
    }

    /** Returns the live execution that the current thread works for, or null. */
    static LiveExecution current() {
        return ALL.isEmpty() ? null : of(BatchApi.INSTANCE.current());
    }

    @Override
    public Frame frame() {
        return frame;
    }

    @Override
    public void check() {
        frame.check();
        if (isStopped || hasEnded) {
            throw new CancellationException("this Batch execution was stopped or taken over");
        }
    }

    /** Handles a write of the job repository about {@code record}. */
    Object write(MethodInvocation invocation, Execution record) throws Throwable {
        hasWritten = true;
        boolean isStep = record.isStep();
        boolean isStatus = invocation.getMethod().getName().equals("update");
        boolean isInChunk = TransactionSynchronizationManager.isActualTransactionActive();
        if (hasEnded
                && (!isStep || !record.isRunning() && !steps.containsKey(record.state().id()))) {
            // The application changes a finished execution.
            return invocation.proceed();
        }
        // Batch 5 also marks a step as stopped in the chunk that sees an interrupt.
        boolean isOutcome = isStatus && !isInChunk && (!record.isRunning()
            || record.state().hasEndTime());
        if (isStatus && !isInChunk && record.is(BatchStatus.STARTED)) {
            noteStart(record, isStep);
        }
        if (isInChunk && isStep && owner.declared.takeover() == Takeover.RESUME
                && record.state().hasItems()) {
            CHECKPOINT.set(this);
        }
        // A pending interrupt can make the connection pool or the driver reject the write.
        boolean isInterrupted = !isInChunk && Thread.interrupted();
        try {
            if (isOutcome) {
                writeOutcome(invocation, record, isStep);
            } else if (isInChunk || !invocation.getMethod().getName().endsWith("Context")) {
                return writeProgress(invocation, record, isStep && isStatus && !isInChunk);
            } else if (!isStep || mayCommit()) {
                Frame.unchecked(invocation::proceed);
            }
            return null;
        } finally {
            CHECKPOINT.remove();
            if (isInterrupted) {
                Thread.currentThread().interrupt();
            }
        }
    }

    /** Notes an unreliable checkpoint. Call this inside the repository's own transaction advice. */
    boolean findsObstacle(Execution step) {
        if (CHECKPOINT.get() != this) {
            return false;
        }
        Thread own = steps.getOrDefault(step.state().id(), Thread.currentThread());
        if (own != Thread.currentThread()) {
            step.put(Execution.OBSTACLE, "the threads of a step share a checkpoint. Partition it");
        } else if (!BatchTransactions.hasJoined()) {
            step.put(Execution.OBSTACLE, "a step does not commit its items and its checkpoint "
                + "together. Give it the transactionManager(...) of the job repository's database");
        }
        return !step.get(Execution.OBSTACLE).isEmpty();
    }

    private Object writeProgress(MethodInvocation invocation, Execution record, boolean startsStep)
            throws Throwable {
        Execution job = job();
        boolean wasRunning = job.isRunning();
        try {
            check();
            Object result = invocation.proceed();
            // The repository copies the stored status, which a successor has set to FAILED.
            if (wasRunning && job.is(BatchStatus.FAILED)) {
                isStopped = true;
                check();
            }
            return result;
        } catch (RuntimeException error) {
            // A changed version shows a takeover, even if this process has not yet seen the loss.
            isStopped |= error instanceof OptimisticLockingFailureException;
            if (startsStep) {
                update(() -> steps.remove(record.state().id()));
            }
            throw error;
        }
    }

    private void writeOutcome(MethodInvocation invocation, Execution record, boolean isStep)
            throws Throwable {
        if (record.is(BatchStatus.UNKNOWN) && mayCommit()) {
            confirmLock();
        }
        boolean mayCommit = mayCommit();
        try {
            if (mayCommit) {
                Frame.unchecked(invocation::proceed);
            } else if (isStep ? steps.containsKey(record.state().id()) : !hasOutcome) {
                record.fail(ExitStatus.FAILED.addExitDescription(
                    "Lockkeeper stopped this execution after a lost lock or an interrupt"));
                Frame.unchecked(invocation::proceed);
            }
            hasOutcome |= !isStep;
        } catch (RuntimeException error) {
            isStopped |= error instanceof OptimisticLockingFailureException;
            if (mayCommit) {
                throw error;
            }
            BatchRun.LOG.debug("The next attempt records the end of this execution", error);
        } finally {
            if (isStep) {
                update(() -> steps.remove(record.state().id()));
            } else if (thread == null) {
                update(() -> hasEnded = true);
            }
        }
    }

    /** A successor may have aborted the transaction, and UNKNOWN would prevent its restart. */
    private void confirmLock() {
        try {
            owner.run.lease().confirm();
        } catch (LockkeeperException unconfirmed) {
            isStopped = true;
        } catch (InterruptedException interrupt) {
            isStopped = true;
            Thread.currentThread().interrupt();
        }
    }

    private void noteStart(Execution record, boolean isStep) {
        if (isStep) {
            steps.putIfAbsent(record.state().id(), Thread.currentThread());
        } else if (thread == null && current() == this) {
            update(() -> thread = Thread.currentThread());
            // The job scope closes after the job's listeners and its last write.
            Runnable end = () -> update(() -> {
                hasEnded = thread == Thread.currentThread();
                thread = null;
            });
            JobSynchronizationManager.getContext()
                .registerDestructionCallback(LiveExecution.class.getName(), end);
        }
    }

    void countTransactions(int change) {
        update(() -> openTransactions += change);
    }

    /** Interrupts the execution's threads. An execution that is still queued can never start. */
    void stop() {
        update(() -> {
            isStopped = true;
            job().steps().stream().filter(step -> steps.containsKey(step.state().id()))
                .forEach(Execution::terminate);
            Stream.concat(Stream.ofNullable(thread), steps.values().stream()).distinct()
                .forEach(Thread::interrupt);
        });
    }

    /** Once the job has ended, this stops the workers that an interrupted job leaves behind. */
    boolean isOver() {
        if (thread != null || !hasEnded && !isStopped && job().isRunning()) {
            return false;
        }
        boolean hasWorkers = !steps.isEmpty() || openTransactions > 0;
        if (hasWorkers && !isStopped) {
            stop();
        }
        return !hasWorkers;
    }

    boolean isUnobserved() {
        return !hasWritten;
    }

    private boolean mayCommit() {
        return !isStopped && !hasEnded && frame.isHeld();
    }

    private Execution job() {
        return BatchApi.INSTANCE.execution(identity.get());
    }

    private void update(Runnable change) {
        owner.monitor.update(change);
    }
}
