package lockkeeper;

/** The base class of all errors from this library. */
public abstract class LockkeeperException extends RuntimeException {
    private static final long serialVersionUID = 1;

    private final String code;

    LockkeeperException(String code, String message) {
        super(message + " [" + code + "]");
        this.code = code;
    }

    /** Returns the stable error code, such as {@code LK-TIMEOUT}. */
    public String code() {
        return code;
    }

    /** Returns whether the same call may succeed if it is retried later. */
    public boolean isRetryable() {
        return false;
    }

    /** Returns whether the failed call may have taken effect, or may still do so. */
    public boolean isOutcomeUnknown() {
        return false;
    }
}
