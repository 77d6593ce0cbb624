package lockkeeper;

import java.util.concurrent.TimeUnit;

/**
 * A client's configuration and shared resources. Durations are in nanoseconds.
 *
 * @param limitsAcquire whether {@code connectTimeout} also applies to acquire requests
 * @param gateway the client's own gateway, or null
 */
record Settings(Servers servers, long ttl, long connectTimeout, boolean limitsAcquire, Owner owner,
        BootClock clock, Gateway gateway) {
    /** Returns the timeout for each step of connecting to one address. */
    long dialTimeout() {
        long second = TimeUnit.SECONDS.toNanos(1);
        return Math.max(second, Math.min(12 * second, ttl / 4));
    }
}
