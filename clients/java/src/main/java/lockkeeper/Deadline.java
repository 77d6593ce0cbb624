package lockkeeper;

import java.util.concurrent.TimeUnit;

/**
 * The local deadline of a session's lease. The lease starts when the latest confirmed heartbeat
 * was sent, and ends one safety margin before the TTL. All times are from a {@link BootClock}.
 * Changes require the session's lock, but reads do not.
 */
final class Deadline {
    private static final long NO_PAUSE = -1;

    private final long ttl;
    private volatile long renewed;
    private volatile long jumped;
    /** When a pause was detected. Only a heartbeat sent from then on ends the suspension. */
    private volatile long pausedAt = NO_PAUSE;

    Deadline(long ttl, long renewed, long jumped) {
        this.ttl = ttl;
        this.renewed = renewed;
        this.jumped = jumped;
    }

    /** Returns the state at {@code now}. The session must end as soon as the lease is lost. */
    LeaseState stateAt(long now) {
        if (now >= expiry()) {
            return LeaseState.LOST;
        }
        return isPauseSuspected() || now >= suspension() ? LeaseState.SUSPENDED : LeaseState.HELD;
    }

    void confirm(long sent) {
        renewed = Math.max(renewed, sent);
        if (sent >= pausedAt) {
            pausedAt = NO_PAUSE;
        }
    }

    void suspectPause(long now) {
        pausedAt = now;
    }

    /** Suspends the lease after a wall clock jump, because a hypervisor may have paused the VM. */
    boolean compareClocks(long now, long jumpedTotal) {
        boolean hasJumped = hasJumped(jumpedTotal);
        if (hasJumped) {
            suspectPause(now);
        }
        jumped = jumpedTotal;
        return hasJumped;
    }

    /** Whether the wall clock has jumped since the last {@link #compareClocks}. */
    boolean hasJumped(long jumpedTotal) {
        return jumpedTotal - jumped > margin();
    }

    boolean isPauseSuspected() {
        return pausedAt != NO_PAUSE;
    }

    boolean wantsHeartbeat(long lastHeartbeat) {
        return lastHeartbeat < pausedAt;
    }

    long expiry() {
        return renewed + ttl - margin();
    }

    long nextChange(long now) {
        return now < suspension() ? suspension() : expiry();
    }

    private long suspension() {
        return renewed + ttl * 2 / 3;
    }

    private long margin() {
        return ttl / 50 + TimeUnit.MILLISECONDS.toNanos(10);
    }
}
