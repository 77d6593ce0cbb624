package lockkeeper;

import java.util.concurrent.atomic.AtomicReference;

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

    /**
     * The relation between the clocks since the last jump.
     *
     * @param wall an upper bound of the wall clock minus the monotonic clock
     * @param uptime a lower bound of the uptime minus the monotonic clock, or null if unavailable
     */
    private record Offsets(long wall, Long uptime, long suspended, long jumped) { }

    private final TimeSource source;
    private final long origin;
    private final AtomicReference<Offsets> offsets;

    BootClock(TimeSource source) {
        this.source = source;
        origin = source.monotonicNanos();
        long wall = source.wallMillis() * MILLISECOND - origin;
        offsets = new AtomicReference<>(new Offsets(wall, offsetOf(source.uptimeNanos()), 0, 0));
    }

    /** Returns the nanoseconds since this clock was created. Never waits for another thread. */
    long now() {
        while (true) {
            Offsets known = offsets.get();
            // Two monotonic readings enclose the wall clock, so that preemption is not a jump.
            long before = source.monotonicNanos();
            long wall = source.wallMillis() * MILLISECOND;
            long after = source.monotonicNanos();
            long forward = wall - after - known.wall;
            long backward = known.wall - (wall - before);
            if (forward <= JUMP_MIN && backward <= BACKWARD_JUMP_MIN) {
                return after - origin + known.suspended;
            }
            Offsets next = afterJump(known, wall - before);
            if (offsets.compareAndSet(known, next)) {
                return after - origin + next.suspended;
            }
        }
    }

    /** Returns the sum of all forward jumps of the wall clock that {@link #now} has seen. */
    long jumpedNanos() {
        return offsets.get().jumped;
    }

    long wallMillis() {
        return source.wallMillis();
    }

    private Offsets afterJump(Offsets known, long wall) {
        long jump = Math.max(0, wall - known.wall);
        long before = source.monotonicNanos();
        long uptime = source.uptimeNanos();
        Long offset = offsetOf(uptime);
        long suspended = known.uptime == null || offset == null ? jump
            : Math.max(0, uptime + UPTIME_RESOLUTION - before - known.uptime);
        return new Offsets(wall, offset, known.suspended + suspended, known.jumped + jump);
    }

    private Long offsetOf(long uptime) {
        return uptime < 0 ? null : uptime - source.monotonicNanos();
    }
}
