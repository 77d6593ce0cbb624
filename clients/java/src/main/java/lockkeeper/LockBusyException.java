package lockkeeper;

import java.util.Optional;

/** The lock is held, and the request had a timeout of zero. */
public final class LockBusyException extends LockkeeperException {
    private static final long serialVersionUID = 1;

    private final transient Holder holder;

    LockBusyException(String lock, Holder holder) {
        super("LK-BUSY", lock + " is held" + Holder.describe(holder));
        this.holder = holder;
    }

    /** Returns the oldest holder, if known. */
    public Optional<Holder> holder() {
        return Optional.ofNullable(holder);
    }

    @Override
    public boolean isRetryable() {
        return true;
    }
}
