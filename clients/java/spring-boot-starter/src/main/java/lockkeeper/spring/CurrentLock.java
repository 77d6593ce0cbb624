package lockkeeper.spring;

import java.time.Instant;
import lockkeeper.Lease;
import org.aopalliance.intercept.MethodInvocation;

/** The lock of the thread's innermost {@link WithLock} or {@link RunOnce} method. */
public final class CurrentLock {
    private static final ThreadLocal<Frame> FRAMES = new ThreadLocal<>();

    /** {@code scheduledAt} is that of the innermost job, or null. */
    private record Frame(Lease lease, Instant scheduledAt, Frame outer) { }

    private CurrentLock() { }

    /**
     * Returns the lease, which can be passed to other threads.
     *
     * @throws IllegalStateException outside such a method
     */
    public static Lease lease() {
        Frame frame = FRAMES.get();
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
     * Returns the scheduled time of the running {@link RunOnce} method, without its seconds.
     *
     * @throws IllegalStateException outside such a method
     */
    public static Instant scheduledAt() {
        Frame frame = FRAMES.get();
        if (frame == null || frame.scheduledAt == null) {
            throw new IllegalStateException("this thread is not in a @RunOnce method");
        }
        return frame.scheduledAt;
    }

    /** Throws if the thread is in an annotated method whose lock is lost. */
    static void checkAll() {
        for (Frame frame = FRAMES.get(); frame != null; frame = frame.outer) {
            frame.lease.check();
        }
    }

    static Object proceed(MethodInvocation invocation, Lease lease, Instant scheduledAt)
            throws Exception {
        Frame outer = FRAMES.get();
        FRAMES.set(new Frame(lease,
            scheduledAt == null && outer != null ? outer.scheduledAt : scheduledAt, outer));
        try {
            return invocation.proceed();
        } catch (Exception | Error error) {
            throw error;
        } catch (Throwable other) {
            throw new IllegalStateException(other);
        } finally {
            FRAMES.set(outer);
        }
    }
}
