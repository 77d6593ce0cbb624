package lockkeeper;

import java.time.Duration;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.ThreadLocalRandom;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;
import java.util.concurrent.locks.LockSupport;

/** Timeouts, and waiting for internal futures, which never complete exceptionally. */
final class Waits {
    /** A timeout of 73 years, in nanoseconds. Adding it to a time does not overflow. */
    static final long FOREVER = Long.MAX_VALUE / 4;
    /** The delay in nanoseconds before a client thread repeats a step that threw an error. */
    static final long RETRY_DELAY = 50_000_000;

    /** Java's timers stop during a system suspend. This bounds the delay in noticing one. */
    static final long PARK_MAX = 250_000_000;

    private Waits() { }

    /** Parks a client thread for at most {@link #PARK_MAX}, and discards any interrupt. */
    static void park(long nanos) {
        LockSupport.parkNanos(Math.min(nanos, PARK_MAX));
        Thread.interrupted();
    }

    /** Converts a timeout to nanoseconds from 0 to {@link #FOREVER}. */
    static long nanos(Duration timeout) {
        return Math.max(0, Math.min(FOREVER, TimeUnit.NANOSECONDS.convert(timeout)));
    }

    /** Returns the future's value, or null after the timeout. */
    static <T> T get(CompletableFuture<T> future, long nanos) throws InterruptedException {
        try {
            return nanos >= FOREVER ? future.get() : future.get(nanos, TimeUnit.NANOSECONDS);
        } catch (TimeoutException timeout) {
            return null;
        } catch (ExecutionException error) {
            throw new IllegalStateException(error);
        }
    }

    /** Like {@link #get}, but an interrupt does not end the wait. It stays pending. */
    static <T> T getUninterruptibly(CompletableFuture<T> future, long nanos) {
        InterruptScope.notePendingInterrupt();
        long start = System.nanoTime();
        boolean isInterrupted = false;
        try {
            while (true) {
                try {
                    return get(future, nanos - (System.nanoTime() - start));
                } catch (InterruptedException interrupt) {
                    isInterrupted = true;
                }
            }
        } finally {
            if (isInterrupted) {
                Thread.currentThread().interrupt();
            }
            InterruptScope.noteRestoredInterrupt();
        }
    }

    /** Returns the exponential backoff before retry {@code round}, with up to 50% jitter. */
    static long backoff(int round) {
        long full = TimeUnit.MILLISECONDS.toNanos(Math.min(1000, 10L << Math.min(round, 10)));
        return ThreadLocalRandom.current().nextLong(full / 2, full);
    }
}
