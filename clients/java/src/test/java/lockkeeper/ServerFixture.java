package lockkeeper;

import java.io.IOException;
import java.time.Duration;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.atomic.AtomicInteger;
import org.junit.jupiter.api.AfterAll;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.BeforeAll;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Timeout;

/** One server for each test class, and two clients for each test. */
@Timeout(value = 90, threadMode = Timeout.ThreadMode.SEPARATE_THREAD)
abstract class ServerFixture {
    static final Duration PATIENT = TestServer.PATIENT;
    /** A TTL that expires soon, but is still renewed in time on a loaded machine. */
    static final Duration SHORT_TTL = Duration.ofSeconds(3);

    private static final AtomicInteger NAMES = new AtomicInteger();

    static TestServer server;

    final String name = "test/" + NAMES.incrementAndGet();
    Lockkeeper client;
    Lockkeeper other;

    @BeforeAll
    static void startServer() throws Exception {
        server = new TestServer();
    }

    @AfterAll
    static void stopServer() throws IOException {
        server.close();
    }

    @BeforeEach
    void connect() throws InterruptedException {
        client = server.connect();
        other = server.connect();
    }

    @AfterEach
    void disconnect() {
        discard(client);
        discard(other);
    }

    /** Closes a client without waiting for the locks that a test's thread has left open. */
    static void discard(Lockkeeper unused) {
        try {
            Session session = unused.session();
            session.update(() -> session.finish(Failure.CLOSED));
            unused.close();
        } catch (ClientClosedException closed) {
            // The test has closed the client.
        }
    }

    /** Starts an acquire, and returns once it is queued. */
    static CompletableFuture<HeldLock> enqueue(LockRequest request) throws Exception {
        CompletableFuture<QueuePosition> queued = new CompletableFuture<>();
        CompletableFuture<HeldLock> future = request.onWait(queued::complete).acquireAsync();
        queued.get();
        return future;
    }

    static void blockUntilInterrupted() throws InterruptedException {
        new CountDownLatch(1).await();
    }

    /** Forces a release from inside work that may be interrupted before the command returns. */
    static void forceInBackground(Lease lease) {
        new Task<Void>(() -> {
            server.forceRelease(lease);
            return null;
        });
    }
}
