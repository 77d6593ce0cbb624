package lockkeeper;

import java.util.concurrent.atomic.AtomicReference;
import java.util.concurrent.locks.LockSupport;

/**
 * Decides whether a session's lease has ended. Any thread can make that decision, and it is final.
 *
 * <p>The watchdog's own thread interrupts the work at the deadline. It waits for no lock and
 * allocates no memory, so it also works while the heap is full. An interrupt can block, so the
 * session's thread enforces the same deadline independently.
 */
final class Watchdog {
    private final BootClock clock;
    private final Scopes scopes;
    private final Thread thread = Background.clientThread("watchdog", this::run);
    private final AtomicReference<LossReason> loss = new AtomicReference<>();
    private volatile LossReason expiryReason = LossReason.EXPIRED;
    private volatile Deadline deadline;

    Watchdog(BootClock clock, Scopes scopes) {
        this.clock = clock;
        this.scopes = scopes;
    }

    void start() {
        thread.start();
    }

    void arm(Deadline first) {
        deadline = first;
        LockSupport.unpark(thread);
    }

    /** Returns the deadline, or null before the session is open. */
    Deadline deadline() {
        return deadline;
    }

    void setRevoked(boolean isRevoked) {
        expiryReason = isRevoked ? LossReason.REVOKED : LossReason.EXPIRED;
    }

    /** Returns why the lease has ended, or null if it is valid at {@code now}. */
    LossReason lossAt(long now) {
        LossReason known = loss.get();
        return known == null && deadline != null && now >= deadline.expiry() ? end(expiryReason)
            : known;
    }

    /** Ends the lease, and returns the reason of the first call. */
    LossReason end(LossReason reason) {
        if (loss.compareAndSet(null, reason)) {
            LockSupport.unpark(thread);
        }
        return loss.get();
    }

    private void run() {
        while (true) {
            long wait = Waits.RETRY_DELAY;
            try {
                long now = clock.now();
                boolean isLost = lossAt(now) != null;
                if (scopes.interruptLost(isLost) && isLost) {
                    return;
                }
                if (!isLost) {
                    wait = deadline == null ? Waits.FOREVER : deadline.expiry() - now;
                }
            } catch (RuntimeException | Error error) {
                // Reporting the error would need memory. The next round tries again.
            }
            Waits.park(wait);
        }
    }
}
