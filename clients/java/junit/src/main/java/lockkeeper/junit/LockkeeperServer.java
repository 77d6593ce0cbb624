package lockkeeper.junit;

import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.ObjectMapper;
import java.io.IOException;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.locks.ReentrantLock;
import lockkeeper.Lockkeeper;
import org.junit.jupiter.api.extension.AfterAllCallback;
import org.junit.jupiter.api.extension.AfterEachCallback;
import org.junit.jupiter.api.extension.BeforeAllCallback;
import org.junit.jupiter.api.extension.ExtensionContext;

/**
 * A JUnit 5 extension that starts a real server on first use. A static field has one server for the
 * class, and an instance field has a new one for each test. If the extension is not registered, its
 * server runs until the JVM exits, which suits a cached Spring context.
 *
 * <pre>{@code
 * @RegisterExtension
 * final LockkeeperServer server = new LockkeeperServer();
 * }</pre>
 *
 * <p>The binary is the one in the system property {@code lockkeeper.bin}, in the environment
 * variable {@code LOCKKEEPER_BIN}, or on the {@code PATH}.
 */
public final class LockkeeperServer
        implements BeforeAllCallback, AfterEachCallback, AfterAllCallback {
    private final ReentrantLock lock = new ReentrantLock();
    private final List<Lockkeeper> clients = new ArrayList<>();
    private ServerProcess process;
    /** The outermost class that shares the server, or null if each test has its own. */
    private volatile ExtensionContext owner;

    /** Creates the extension, and starts nothing yet. */
    public LockkeeperServer() { }

    /** Returns the server's URL. */
    public String url() {
        return process().url();
    }

    /** Returns a new client with its own session. It is closed when the server stops. */
    public Lockkeeper newClient() {
        lock.lock();
        try {
            Lockkeeper client = Lockkeeper.builder().url(url()).connectLazy();
            clients.add(client);
            return client;
        } finally {
            lock.unlock();
        }
    }

    /** Runs the {@code lockkeeper} command against the server, and returns its output. */
    public String run(String... arguments) throws IOException {
        return process().run(arguments);
    }

    /** Takes a lock from its holders, who learn of the loss shortly afterwards. */
    public void loseLock(String name) throws IOException {
        JsonNode holders = new ObjectMapper().readTree(run("-o", "json", "who", "--", name))
            .path("holders");
        if (holders.isEmpty()) {
            throw new IllegalStateException("cannot lose " + name + ", because it is not held");
        }
        for (JsonNode holder : holders) {
            run("unlock", "--if-token", holder.path("token").asText(), "--now", "--yes", "--",
                name);
        }
    }

    @Override
    public void beforeAll(ExtensionContext context) {
        if (owner == null) {
            owner = context;
        }
    }

    @Override
    public void afterEach(ExtensionContext context) {
        if (owner == null) {
            stop();
        }
    }

    @Override
    public void afterAll(ExtensionContext context) {
        if (owner == context) {
            owner = null;
            stop();
        }
    }

    private ServerProcess process() {
        lock.lock();
        try {
            if (process == null) {
                process = new ServerProcess();
            }
            return process;
        } catch (IOException error) {
            throw new IllegalStateException("cannot start a Lockkeeper server; put the lockkeeper "
                + "binary on the PATH, or set LOCKKEEPER_BIN: " + error.getMessage(), error);
        } finally {
            lock.unlock();
        }
    }

    private void stop() {
        lock.lock();
        try (ServerProcess running = process) {
            process = null;
            if (running != null) {
                clients.forEach(Lockkeeper::close);
                clients.clear();
            }
        } finally {
            lock.unlock();
        }
    }
}
