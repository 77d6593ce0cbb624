package lockkeeper;

import java.io.IOException;
import java.util.Map;
import java.util.concurrent.TimeUnit;

/**
 * Undoes the job starts that an expired session has left unanswered.
 *
 * <p>After an outage, the servers may still record such a start, although its caller has given up.
 * They also extend the session, so the client can resume it just to cancel those requests. Its
 * lease stays expired. Otherwise, the keys would be interrupted although no work ran.
 *
 * @param floor the session's low watermark
 * @param cancellations the unanswered requests, by their numbers
 */
record LateUndo(Session session, long floor, Map<Long, byte[]> cancellations) implements Runnable {
    /** How long the client waits for the end of the outage. */
    private static final long OUTAGE_MAX = TimeUnit.HOURS.toNanos(1);
    /** How often the requests are sent. Each time delays the release of the other locks. */
    private static final int SENDS_MAX = 3;

    @Override
    public void run() {
        long start = System.nanoTime();
        int sends = 0;
        try {
            for (int round = 0; !cancellations.isEmpty() && sends < SENDS_MAX
                    && System.nanoTime() - start < OUTAGE_MAX; round++) {
                TimeUnit.NANOSECONDS.sleep(Waits.backoff(round));
                Connection connection =
                    new Dial(session.settings, Dial.Purpose.RESUME).run(Driver.DIAL_MAX);
                if (connection != null && send(connection, Driver.OPENING_MIN * (sends + 1))) {
                    sends++;
                }
            }
        } catch (InterruptedException cause) {
            Background.report(cause);
        }
    }

    /** Sends the requests, and closes the connection. Returns whether the session was resumed. */
    private boolean send(Connection connection, long timeout) {
        Response resumed = null;
        try {
            resumed = connection.call(Standby.RESUME_ID,
                Requests.resumeSession(session.id, session.secret), Driver.OPENING_MIN);
            if (resumed instanceof Response.SessionState) {
                connection.within(timeout, () -> exchange(connection));
            } else if (isFinal(resumed)) {
                cancellations.clear();
            }
        } catch (IOException error) {
            session.log(System.Logger.Level.DEBUG, connection.server() + ": " + error.getMessage());
        } finally {
            connection.close();
        }
        if (!cancellations.isEmpty()) {
            session.settings.servers().failed(connection.server());
        }
        return resumed instanceof Response.SessionState;
    }

    private void exchange(Connection connection) throws IOException {
        ProtoWriter frames = new ProtoWriter();
        cancellations.forEach((number, body) -> frames.frame(number, floor, body));
        frames.drainTo(connection.output());
        while (!cancellations.isEmpty()) {
            Response.Frame frame = connection.reader().read();
            if (isFinal(frame.body())) {
                cancellations.remove(frame.id());
            }
        }
    }

    private static boolean isFinal(Response response) {
        return response instanceof Response.Refused refused
            ? refused.code() != Response.Refused.OVERLOADED
            : response instanceof Response.Done || response instanceof Response.Released;
    }
}
