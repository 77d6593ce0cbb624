package lockkeeper;

import java.io.IOException;
import java.util.Queue;
import java.util.concurrent.ConcurrentLinkedQueue;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.TimeUnit;

/**
 * Resumes a session on a new connection while its current one is silent. All addresses are tried,
 * with the current one last: a load balancer may lead to another server. A resume needs a quorum,
 * so no session moves while the whole cluster is stalled.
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
    /** The connections with a pending resume, oldest first. */
    private final Queue<Connection> candidates = new ConcurrentLinkedQueue<>();

    Standby(Session session, Driver driver, Server current) {
        this.session = session;
        this.driver = driver;
        this.current = current;
    }

    /** Requires the session's lock. */
    void cancel() {
        isCancelled = true;
        while (!candidates.isEmpty()) {
            closeOldest();
        }
    }

    /** Opens connections until the current one responds, is replaced or times out. */
    @Override
    public void run() {
        try {
            for (int round = 1; !isCancelled; round++) {
                long next = System.nanoTime() + Waits.backoff(SKIPPED_ROUNDS + round);
                // The most recent failure is tried last.
                session.settings.servers().failed(current);
                Dial dial = new Dial(session.settings, Dial.Purpose.RESUME, () -> isCancelled);
                Connection connection = dial.run(Driver.DIAL_MAX);
                if (connection == null || startResume(connection)) {
                    TimeUnit.NANOSECONDS.sleep(isCancelled ? 0 : next - System.nanoTime());
                }
            }
        } catch (InterruptedException | RuntimeException | Error cause) {
            // The driver still reconnects when the current connection times out.
            Background.report(cause);
        }
    }

    /**
     * Returns whether the resume has ended within its head start. A late resume continues while the
     * next one starts, because a server without a quorum still completes handshakes.
     */
    private boolean startResume(Connection connection) throws InterruptedException {
        if (candidates.size() == Dial.RACERS_MAX) {
            closeOldest();
        }
        candidates.add(connection);
        CountDownLatch ended = new CountDownLatch(1);
        Background.executeInternal(() -> {
            resume(connection);
            ended.countDown();
        });
        // With more addresses, fewer attempts are needed to get past one faulty server.
        long delay = Dial.stagger(session.settings) * session.settings.servers().count();
        boolean hasEnded = ended.await(Math.min(delay, Driver.OPENING_MIN), TimeUnit.NANOSECONDS);
        if (!isCancelled) {
            session.settings.servers().failed(connection.server());
        }
        return hasEnded;
    }

    private void closeOldest() {
        Connection connection = candidates.poll();
        if (connection != null) {
            Background.executeInternal(connection.closeTask);
        }
    }

    private void resume(Connection connection) {
        try {
            byte[] request = Requests.resumeSession(session.id, session.secret);
            // A rejection does not end the session: the server may belong to another cluster.
            if (!isCancelled && connection.call(RESUME_ID, request, Driver.DIAL_MAX)
                    instanceof Response.SessionState state) {
                session.update(() -> {
                    if (!isCancelled && candidates.remove(connection)) {
                        driver.promote(connection, state);
                    }
                });
            }
        } catch (IOException error) {
            session.log(System.Logger.Level.DEBUG, connection.server() + ": " + error.getMessage());
        } catch (RuntimeException | Error cause) {
            Background.report(cause);
        } finally {
            if (candidates.remove(connection)) {
                connection.close();
            }
        }
    }
}
