package lockkeeper;

/** The {@link ClientState} of one session. */
final class SessionStatus {
    /** The position of the session among those of its client. */
    final long number;

    private final StateListeners listeners;
    private volatile ClientState state = ClientState.IDLE;

    SessionStatus(long number, StateListeners listeners) {
        this.number = number;
        this.listeners = listeners;
    }

    /** Returns {@code IDLE} unless the session has opened. */
    ClientState state() {
        return state;
    }

    /** Requires the session's lock. Allocates memory only if the state has changed. */
    void update(Session session, boolean isBound) {
        ClientState next = state;
        if (session.phase() == Session.Phase.OPEN) {
            next = isBound && session.deadline().stateAt(session.now()) == LeaseState.HELD
                ? ClientState.CONNECTED : ClientState.SUSPENDED;
        } else if (state != ClientState.IDLE && !session.isClosing()) {
            next = ClientState.LOST;
        }
        if (next != state) {
            listeners.report(number, next);
            state = next;
        }
    }
}
