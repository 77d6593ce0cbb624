package lockkeeper;

/** Another program listens at the address, or the server version is incompatible. */
public final class ProtocolException extends LockkeeperException {
    private static final long serialVersionUID = 1;

    ProtocolException(String message) {
        super("LK-PROTOCOL", message);
    }
}
