package lockkeeper;

import java.util.concurrent.locks.ReentrantLock;

/**
 * A monotonic clock that includes system suspends, like Linux's {@code CLOCK_BOOTTIME}.
 *
 * <p>Every reading compares the monotonic clock with the wall clock. A jump between the two is a
 * suspend or a clock adjustment. The system's uptime shows which. If the uptime is unavailable,
 * every forward jump counts as a suspend, so that a lease ends too early rather than too late.
 */
final class BootClock {
    private static final long MILLISECOND = 1_000_000;
    /** Smaller jumps accumulate until they exceed this. The lease margin is at least 14 ms. */
    private static final long JUMP_MIN = 5 * MILLISECOND;
    /** A wall clock that advances in steps of 16 ms falls behind between its steps. */
    private static final long BACKWARD_JUMP_MIN = 20 * MILLISECOND;
    private static final long UPTIME_RESOLUTION = 10 * MILLISECOND;

    private final ReentrantLock lock = new ReentrantLock();
    private final TimeSource source;
    private final long origin;
    /** An upper bound of the wall clock minus the monotonic clock, since the last jump. */
    private long wallOffset;
    /** A lower bound of the uptime minus the monotonic clock, or null without an uptime. */
    private Long uptimeOffset;
    private long suspended;
    private volatile long jumped;

    BootClock(TimeSource source) {
        this.source = source;
        origin = source.monotonicNanos();
        wallOffset = source.wallMillis() * MILLISECOND - origin;
        long uptime = source.uptimeNanos();
        uptimeOffset = uptime < 0 ? null : uptime - source.monotonicNanos();
    }

    /** Returns the nanoseconds since this clock was created. */
    long now() {
        lock.lock();
        try {
            // Two monotonic readings enclose the wall clock, so that preemption is not a jump.
            long before = source.monotonicNanos();
            long wall = source.wallMillis() * MILLISECOND;
            long after = source.monotonicNanos();
            long forward = wall - after - wallOffset;
            long backward = wallOffset - (wall - before);
            if (forward > JUMP_MIN || backward > BACKWARD_JUMP_MIN) {
                long jump = Math.max(0, -backward);
                suspended += suspendedDuring(jump);
                jumped += jump;
                wallOffset = wall - before;
            }
            return after - origin + suspended;
        } finally {
            lock.unlock();
        }
    }

    /** Returns the sum of all forward jumps of the wall clock that {@link #now} has seen. */
    long jumpedNanos() {
        return jumped;
    }

    long wallMillis() {
        return source.wallMillis();
    }

    private long suspendedDuring(long jump) {
        long before = source.monotonicNanos();
        long uptime = source.uptimeNanos();
        Long previous = uptimeOffset;
        uptimeOffset = uptime < 0 ? null : uptime - source.monotonicNanos();
        if (previous == null || uptimeOffset == null) {
            return jump;
        }
        return Math.max(0, uptime + UPTIME_RESOLUTION - before - previous);
    }
}
