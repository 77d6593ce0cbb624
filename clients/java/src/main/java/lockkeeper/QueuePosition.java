package lockkeeper;

import java.util.Optional;

/**
 * The position of a waiting request.
 *
 * @param lock the name of the lock
 * @param position the queue position, starting at 1
 * @param holder the oldest holder when the request was queued, if known
 */
public record QueuePosition(String lock, int position, Optional<Holder> holder) { }
