package lockkeeper.spring;

import java.time.Duration;
import java.time.Instant;
import java.time.temporal.ChronoUnit;
import java.util.Collections;
import java.util.List;
import java.util.Objects;
import java.util.concurrent.TimeUnit;
import lockkeeper.OnceKey;

/**
 * This host's clock, corrected to the leader's. The servers accept a difference of only 10% of a
 * job's period, which ordinary skew exceeds for short periods. A difference above a minute is a
 * fault of one of the clocks, and is left for the servers to report.
 */
final class ClusterClock {
    private static final Duration OFFSET_MAX = Duration.ofMinutes(1);

    private volatile Duration offset;

    Duration offset() {
        return Objects.requireNonNullElse(offset, Duration.ZERO);
    }

    Instant now() {
        return Instant.now().plus(offset()).truncatedTo(ChronoUnit.MILLIS);
    }

    boolean isMeasured() {
        return offset != null;
    }

    /** Returns false if the difference is too large to correct. */
    boolean measure(OnceKey key) throws InterruptedException {
        // A delay only increases a measurement.
        Duration measured =
            Collections.min(List.of(key.measureClockOffset(), key.measureClockOffset()));
        boolean isSkew = measured.abs().compareTo(OFFSET_MAX) <= 0;
        offset = isSkew ? measured : Duration.ZERO;
        return isSkew;
    }

    /** Waits for a moment that a scheduler has reached early. */
    void await(Instant moment) throws InterruptedException {
        TimeUnit.MILLISECONDS.sleep(
            Math.min(OFFSET_MAX.toMillis(), Duration.between(now(), moment).toMillis()));
    }
}
