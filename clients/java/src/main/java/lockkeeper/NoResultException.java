package lockkeeper;

/** A run-once job completed, but its result cannot be stored or retrieved. */
public final class NoResultException extends LockkeeperException {
    private static final long serialVersionUID = 1;

    NoResultException(String key, String why, Throwable cause) {
        super("LK-NO-RESULT", "job " + key + " completed, but its result is unavailable: " + why);
        initCause(cause);
    }
}
