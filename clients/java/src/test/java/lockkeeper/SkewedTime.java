package lockkeeper;

import java.time.Duration;

/** The system's clocks, with offsets that simulate suspends and clock adjustments. */
final class SkewedTime implements TimeSource {
    private final boolean hasUptime;
    private volatile long wallSkewMs;
    private volatile long suspendedMs;

    SkewedTime(boolean hasUptime) {
        this.hasUptime = hasUptime;
    }

    void suspend(Duration time) {
        suspendedMs += time.toMillis();
    }

    void stepWallClock(Duration step) {
        wallSkewMs += step.toMillis();
    }

    @Override
    public long wallMillis() {
        return System.currentTimeMillis() + wallSkewMs + suspendedMs;
    }

    @Override
    public long uptimeNanos() {
        return hasUptime ? (System.nanoTime() / 10_000_000 * 10 + suspendedMs) * 1_000_000 : -1;
    }
}
