package lockkeeper.spring.support;

import java.time.Duration;
import java.util.concurrent.ThreadLocalRandom;

/** Paces the retries of one operation. */
public final class Backoff {
    private static final long PAUSE_MS_MAX = 1_000;

    private final long start = System.nanoTime();
    private final Duration timeout;
    private long pauseMs = 5;

    /** {@code timeout} is null if the operation ends only with the application. */
    public Backoff(Duration timeout) {
        this.timeout = timeout;
    }

    /** Returns false without waiting if the timeout has passed. */
    public boolean pause() throws InterruptedException {
        if (timeout != null && timeout.minusNanos(System.nanoTime() - start).isNegative()) {
            return false;
        }
        pauseMs = Math.min(PAUSE_MS_MAX, pauseMs * 2);
        Thread.sleep(ThreadLocalRandom.current().nextLong(pauseMs / 2, pauseMs));
        return true;
    }
}
