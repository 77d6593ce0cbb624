package lockkeeper;

import java.util.Optional;

/** The lock was still held when the timeout expired. The request has left the queue. */
public final class LockTimeoutException extends LockkeeperException {
    private static final long serialVersionUID = 1;

    private final int position;
    private final transient Holder holder;

    LockTimeoutException(String lock, long waitedMs, int position, Holder holder) {
        super("LK-TIMEOUT", "timed out waiting for " + lock + " after " + waitedMs
            + " ms (queue position " + position + "); it was held" + Holder.describe(holder));
        this.position = position;
        this.holder = holder;
    }

    /** Returns the last known queue position, starting at 1. */
    public int position() {
        return position;
    }

    /** Returns the oldest holder at the time when the request was queued, if known. */
    public Optional<Holder> holder() {
        return Optional.ofNullable(holder);
    }

    @Override
    public boolean isRetryable() {
        return true;
    }
}
