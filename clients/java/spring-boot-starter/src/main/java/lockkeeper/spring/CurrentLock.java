package lockkeeper.spring;

import java.time.Instant;
import lockkeeper.Lease;
import lockkeeper.spring.support.Frame;
import lockkeeper.spring.support.Run;

/**
 * The lock of the thread's innermost {@link WithLock} or {@link RunOnce} method. The threads of a
 * Spring Batch job have the lock of the {@link RunOnce} method that started it.
 */
public final class CurrentLock {
    private CurrentLock() { }

    /**
     * Returns the lease, which can be passed to other threads.
     *
     * @throws IllegalStateException outside such a method
     */
    public static Lease lease() {
        Frame frame = Frame.current();
        if (frame == null) {
            throw new IllegalStateException("this thread is not in a @WithLock or @RunOnce method. "
                + "A call from the same bean bypasses the annotation; call it from another bean");
        }
        return frame.lease();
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
        Run run = Frame.currentRun();
        if (run == null) {
            throw new IllegalStateException("this thread is not in a @RunOnce method. Read the "
                + "time on the method's own thread, and pass it on");
        }
        return run.time();
    }
}
