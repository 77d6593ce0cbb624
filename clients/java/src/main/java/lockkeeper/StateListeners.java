package lockkeeper;

import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.Executor;
import java.util.function.Consumer;

/** Turns the reports of a client's sessions into one ordered series of states. */
final class StateListeners {
    /** Runs all changes to the following fields, and the listeners. */
    private final Executor serial = Background.serial();
    private final List<Consumer<ClientState>> listeners = new ArrayList<>();
    private ClientState state = ClientState.IDLE;
    private long latestSession;

    void add(Consumer<ClientState> listener) {
        serial.execute(() -> {
            listeners.add(listener);
            listener.accept(state);
        });
    }

    /** {@code session} counts the client's sessions, whose reports can overtake each other. */
    void report(long session, ClientState next) {
        // Not a lambda. See Background.bind.
        serial.execute(new Runnable() {
            @Override
            public void run() {
                if (session > latestSession && state != ClientState.IDLE
                        && next != ClientState.CLOSED) {
                    publish(ClientState.LOST);
                }
                if (session >= latestSession) {
                    latestSession = session;
                    publish(next);
                }
            }
        });
    }

    private void publish(ClientState next) {
        if (next != state && state != ClientState.CLOSED) {
            state = next;
            for (Consumer<ClientState> listener : listeners) {
                Background.runLogged(Background.bind(listener, next));
            }
        }
    }
}
