package lockkeeper;

/** The state of a client's session. */
public enum ClientState {
    /** The client has not opened a session yet. Its first request does that. */
    IDLE,
    /** The session is open, and its lease is being renewed. */
    CONNECTED,
    /** The client is reconnecting, or a renewal is overdue. Its locks are still held. */
    SUSPENDED,
    /** The session and its locks were lost. The next request opens a new session. */
    LOST,
    /** The client was closed. This is the last state. */
    CLOSED
}
