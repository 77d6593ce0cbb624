package lockkeeper;

import java.util.Optional;

/**
 * The lock was lost while work ran under it. The work may be partly or completely done, so check
 * its effects before a retry. If the work threw an exception, that exception is the cause.
 */
public final class WorkInterruptedException extends LockLostException {
    private static final long serialVersionUID = 1;

    private final transient Object result;

    WorkInterruptedException(Hold hold, LossReason reason, Object result, Exception failure) {
        super(isOverLimit(hold), reason, "lock " + hold.name + " was lost during the work, which "
            + (failure == null ? "returned normally" : "did not complete"));
        this.result = result;
        initCause(failure);
    }

    /** Returns whether the work returned normally. */
    public boolean isWorkDone() {
        return getCause() == null;
    }

    /** Returns the value that the work returned, if any. */
    public Optional<Object> result() {
        return Optional.ofNullable(result);
    }

    @Override
    public boolean isRetryable() {
        return false;
    }

    @Override
    public boolean isOutcomeUnknown() {
        return true;
    }
}
