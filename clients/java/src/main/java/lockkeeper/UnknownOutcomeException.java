package lockkeeper;

/** The request may or may not have taken effect. Check the current state before a retry. */
public final class UnknownOutcomeException extends LockkeeperException {
    private static final long serialVersionUID = 1;

    UnknownOutcomeException(String message) {
        super("LK-UNKNOWN-OUTCOME", "the outcome of the request is unknown: " + message);
    }

    @Override
    public boolean isOutcomeUnknown() {
        return true;
    }
}
