package lockkeeper;

import java.time.Instant;
import java.util.List;

/**
 * A run whose outcome is unknown.
 *
 * @param key the job's key
 * @param token the fencing token of the caller that received this value. Pass it to the protected
 *     resource before looking up the attempts, so that none of them can still write afterwards.
 * @param attempts the fencing tokens of the attempts, oldest first. The list is empty after a
 *     restore, because the backup may predate the run. The job may then still have run.
 * @param since when the latest attempt started, or the time of the restored backup
 */
public record Interruption(String key, long token, List<Long> attempts, Instant since) { }
