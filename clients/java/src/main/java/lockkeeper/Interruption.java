package lockkeeper;

import java.time.Instant;
import java.util.List;

/**
 * A run whose outcome is unknown.
 *
 * @param key the job's key
 * @param attempts the fencing tokens of the attempts, oldest first. The list is empty after a
 *     restore, because the backup may predate the run. The job may then still have run.
 * @param since when the latest attempt started, or the time of the restored backup
 */
public record Interruption(String key, List<Long> attempts, Instant since) { }
