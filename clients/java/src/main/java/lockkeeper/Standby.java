package lockkeeper;

import java.io.IOException;
import java.util.concurrent.TimeUnit;

/**
 * Resumes a session on another server while its current connection is silent. A resume needs a
 * quorum, so no session moves while the whole cluster is stalled.
 *
 * <p>Any input on the current connection must cancel the standby. Its session state could be older
 * than that input, and a lock that it omits would be reported as lost.
 */
final class Standby implements Runnable {
    /** The ID of the resume request. {@link Calls#unnumberedId} starts above it. */
    static final long RESUME_ID = Long.MIN_VALUE;

    /** The backoff rounds that a standby skips. Its retries start about 500 ms apart. */
    private static final int SKIPPED_ROUNDS = 5;

    private final Session session;
    private final Driver driver;
    private final Server current;
    private volatile boolean isCancelled;
    /** The connection of the running attempt, or null. */
    private volatile Connection candidate;

    Standby(Session session, Driver driver, Server current) {
        this.session = session;
        this.driver = driver;
        this.current = current;
    }

    /** Requires the session's lock. */
    void cancel() {
        isCancelled = true;
        Connection connection = candidate;
        if (connection != null) {
            Background.executeInternal(connection.closeTask);
        }
    }

    /** Tries the other servers until the current connection responds, is replaced or times out. */
    @Override
    public void run() {
        try {
            for (int round = 1; !isCancelled; round++) {
                long next = System.nanoTime() + Waits.backoff(SKIPPED_ROUNDS + round);
                Connection connection =
                    new Dial(session.settings, Dial.Purpose.RESUME, current).run(Driver.DIAL_MAX);
                if (connection != null) {
                    resume(connection, Driver.OPENING_MIN * round);
                }
                TimeUnit.NANOSECONDS.sleep(isCancelled ? 0 : next - System.nanoTime());
            }
        } catch (InterruptedException | RuntimeException | Error cause) {
            // The driver still reconnects when the current connection times out.
            Background.report(cause);
        }
    }

    private void resume(Connection connection, long timeout) {
        candidate = connection;
        try {
            byte[] request = Requests.resumeSession(session.id, session.secret);
            // A rejection does not end the session: the server may belong to another cluster.
            if (!isCancelled && connection.call(RESUME_ID, request, timeout)
                    instanceof Response.SessionState state) {
                session.update(() -> {
                    if (!isCancelled) {
                        candidate = null;
                        driver.promote(connection, state);
                    }
                });
            }
        } catch (IOException error) {
            session.log(System.Logger.Level.DEBUG, connection.server() + ": " + error.getMessage());
        } finally {
            if (candidate != null) {
                candidate = null;
                connection.close();
            }
        }
        if (!isCancelled) {
            session.settings.servers().failed(connection.server());
        }
    }
}
