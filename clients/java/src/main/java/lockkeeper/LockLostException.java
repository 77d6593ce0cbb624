package lockkeeper;

/** The lock or its session was lost, so another client may now hold the lock. */
public class LockLostException extends LockkeeperException {
    private static final long serialVersionUID = 1;

    private final LossReason reason;

    LockLostException(LossReason reason) {
        this(reason, "lock or session lost");
    }

    LockLostException(LossReason reason, String what) {
        super(reason == LossReason.REVOKED ? "LK-REVOKED" : "LK-LOST",
            what + ": " + reason.description());
        this.reason = reason;
    }

    /** Returns why the lock was lost. */
    public LossReason reason() {
        return reason;
    }

    @Override
    public boolean isRetryable() {
        return true;
    }
}
