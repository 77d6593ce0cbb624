package lockkeeper;

/**
 * No server could process the request in time. Nothing was acquired. The code is
 * {@code LK-UNREACHABLE}, {@code LK-NO-QUORUM} or {@code LK-UNAVAILABLE}.
 */
public final class UnavailableException extends LockkeeperException {
    private static final long serialVersionUID = 1;

    UnavailableException(String code, String message) {
        super(code, message);
    }

    @Override
    public boolean isRetryable() {
        return true;
    }
}
