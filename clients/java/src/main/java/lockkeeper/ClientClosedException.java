package lockkeeper;

/** The client was closed. */
public final class ClientClosedException extends LockkeeperException {
    private static final long serialVersionUID = 1;

    ClientClosedException() {
        super("LK-CLOSED", "this client is closed");
    }
}
