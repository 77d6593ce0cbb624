package lockkeeper;

import java.io.BufferedReader;
import java.io.IOException;
import java.nio.charset.StandardCharsets;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.List;
import java.util.Objects;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.locks.ReentrantLock;
import java.util.stream.Stream;

/**
 * The {@code lockkeeper gateway} process through which a client uses etcd, ZooKeeper or Consul. The
 * process exits when its standard input and its connections have closed, so it never outlives the
 * JVM, and outlives a closed client only while a job may still record its outcome.
 */
final class Gateway {
    private static final String READY = "listening on ";
    private static final int ERROR_LENGTH_MAX = 4_096;
    private static final long START_TIMEOUT = TimeUnit.SECONDS.toNanos(30);

    private final ReentrantLock lock = new ReentrantLock();
    private final String url;
    private Process process;
    private Path socket;
    private boolean isClosed;

    Gateway(String url) {
        this.url = url;
    }

    static boolean serves(String url) {
        return Stream.of("etcd://", "zookeeper://", "consul://").anyMatch(url::startsWith);
    }

    /**
     * Returns the gateway's socket. Starts a new process if there is none, or if a cleaner of
     * temporary files has removed the socket.
     *
     * @throws ConfigException if the process cannot start, or rejects the URL
     */
    Target target() {
        lock.lock();
        try {
            if (!isClosed && (process == null || !process.isAlive() || !Files.exists(socket))) {
                stop();
                start();
            }
            return new Target(List.of(new Endpoint(socket.toString(), 0)), null, null, false);
        } finally {
            lock.unlock();
        }
    }

    void close() {
        lock.lock();
        try {
            isClosed = true;
            stop();
        } finally {
            lock.unlock();
        }
    }

    private void stop() {
        try {
            if (process != null) {
                process.getOutputStream().close();
            }
        } catch (IOException error) {
            Background.log(System.Logger.Level.DEBUG, "cannot stop the gateway: " + error);
        }
    }

    private void start() {
        Path directory = GatewayProgram.createDirectory();
        Path path = directory.resolve("socket");
        Process child;
        try {
            child = GatewayProgram.start(directory, url,
                List.of("gateway", "--child", "--socket", path.toString()));
        } catch (ConfigException error) {
            GatewayProgram.delete(directory);
            throw error;
        }
        CompletableFuture<String> startupError = new CompletableFuture<>();
        Background.thread("gateway", () -> {
            readOutput(child, startupError);
            GatewayProgram.delete(directory);
        }).start();
        String error = Waits.getUninterruptibly(startupError, START_TIMEOUT);
        if (error == null || !error.isEmpty()) {
            child.destroyForcibly();
            GatewayProgram.delete(directory);
            throw new ConfigException("cannot start the gateway: "
                + Objects.requireNonNullElse(error, "it did not respond"));
        }
        process = child;
        socket = path;
    }

    /** Logs the process's output. {@code startupError} is empty if the process is ready. */
    private void readOutput(Process child, CompletableFuture<String> startupError) {
        StringBuilder early = new StringBuilder();
        try (BufferedReader output = child.inputReader(StandardCharsets.UTF_8)) {
            for (String line = output.readLine(); line != null; line = output.readLine()) {
                if (startupError.isDone()) {
                    Background.logNow(System.Logger.Level.WARNING, "gateway: " + line);
                } else if (line.startsWith(READY)) {
                    startupError.complete("");
                } else if (early.length() < ERROR_LENGTH_MAX) {
                    early.append(line.replaceAll("^lockkeeper: | \\[LK-CONFIG]", "")).append(' ');
                }
            }
        } catch (IOException error) {
            early.append(error.getMessage());
        }
        int status = child.onExit().join().exitValue();
        if (!startupError.complete(early + "(exit status " + status + ")") && status != 0) {
            Background.logNow(System.Logger.Level.WARNING,
                "the gateway exited with status " + status + ", so its locks are lost");
        }
    }
}
