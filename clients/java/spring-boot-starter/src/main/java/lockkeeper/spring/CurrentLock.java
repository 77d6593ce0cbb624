package lockkeeper.spring;

import java.time.Instant;
import java.util.Optional;
import lockkeeper.Lease;
import org.aopalliance.intercept.MethodInvocation;

/**
 * The lock of the thread's innermost {@link WithLock} or {@link RunOnce} method. The threads of a
 * Spring Batch job have the lock of the {@link RunOnce} method that started it.
 */
public final class CurrentLock {
    private static final ThreadLocal<Frame> FRAMES = new ThreadLocal<>();

    /** {@code run} is that of the innermost job, or null. */
    record Frame(Lease lease, JobRun run, Frame outer) {
        boolean isHeld() {
            return lease.isHeld() && (outer == null || outer.isHeld());
        }

        void checkAll() {
            for (Frame frame = this; frame != null; frame = frame.outer) {
                frame.lease.check();
            }
        }
    }

    interface Work {
        Object call() throws Throwable;
    }

    private CurrentLock() { }

    /**
     * Returns the lease, which can be passed to other threads.
     *
     * @throws IllegalStateException outside such a method
     */
    public static Lease lease() {
        Frame frame = frame();
        if (frame == null) {
            throw new IllegalStateException("this thread is not in a @WithLock or @RunOnce method. "
                + "A call from the same bean bypasses the annotation; call it from another bean");
        }
        return frame.lease;
    }

    /** Returns the fencing token. */
    public static long token() {
        return lease().token();
    }

    /**
     * Returns the scheduled time of the running {@link RunOnce} method. It omits the seconds of a
     * cron expression that crontab syntax can otherwise express.
     *
     * @throws IllegalStateException outside such a method
     */
    public static Instant scheduledAt() {
        JobRun run = run();
        if (run == null) {
            throw new IllegalStateException("this thread is not in a @RunOnce method");
        }
        return run.time;
    }

    /** Returns the thread's innermost method, or else the one that started its Batch job. */
    static Frame frame() {
        Frame own = FRAMES.get();
        BatchExecution execution = own == null ? BatchExecution.current() : null;
        return execution == null ? own : execution.frame;
    }

    static JobRun run() {
        Frame frame = frame();
        return frame == null ? null : frame.run;
    }

    /** Throws if the thread works for a lost lock, or for a Batch job that was stopped. */
    static void checkAll() {
        Optional.ofNullable(FRAMES.get()).ifPresent(Frame::checkAll);
        Optional.ofNullable(BatchExecution.current()).ifPresent(BatchExecution::check);
    }

    static Object proceed(MethodInvocation invocation, Lease lease, JobRun run) throws Exception {
        return within(new Frame(lease, run == null ? run() : run, frame()), invocation::proceed);
    }

    static Object within(Frame frame, Work work) throws Exception {
        Frame outer = FRAMES.get();
        FRAMES.set(frame);
        try {
            return work.call();
        } catch (Exception | Error error) {
            throw error;
        } catch (Throwable other) {
            throw new IllegalStateException(other);
        } finally {
            FRAMES.set(outer);
        }
    }
}
