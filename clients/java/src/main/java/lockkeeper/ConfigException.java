package lockkeeper;

/** The URL, a credential or another setting is invalid. */
public final class ConfigException extends LockkeeperException {
    private static final long serialVersionUID = 1;

    ConfigException(String message) {
        super("LK-CONFIG", AccessToken.redact(message));
    }
}
