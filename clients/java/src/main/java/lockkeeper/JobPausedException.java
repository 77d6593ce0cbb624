package lockkeeper;

/**
 * The call started no run, because an operator has paused the job. Its code is {@code LK-PAUSED},
 * and its message says when the pause ends. A scheduled time inside a pause stays skipped.
 */
public final class JobPausedException extends RefusedException {
    private static final long serialVersionUID = 1;

    JobPausedException(String message) {
        super("LK-PAUSED", message);
    }
}
