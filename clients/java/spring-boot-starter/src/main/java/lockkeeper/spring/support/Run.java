package lockkeeper.spring.support;

import java.time.Duration;
import java.time.Instant;
import lockkeeper.AttemptLease;

/**
 * One attempt at a scheduled time.
 *
 * @param unfinishedTime the time of the preceding attempt if that did not complete, or null
 * @param followsFailure whether a scheduler is repeating an attempt that reported its own failure
 */
public record Run(String key, Duration timeout, AttemptLease lease, Instant time,
        Instant unfinishedTime, boolean followsFailure) { }
