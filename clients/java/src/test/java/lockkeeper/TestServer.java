package lockkeeper;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.io.File;
import java.io.IOException;
import java.net.BindException;
import java.net.InetAddress;
import java.net.ServerSocket;
import java.nio.charset.StandardCharsets;
import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Duration;
import java.util.ArrayList;
import java.util.Comparator;
import java.util.List;
import java.util.Objects;
import java.util.concurrent.Callable;
import java.util.concurrent.ThreadLocalRandom;
import java.util.stream.Collectors;
import java.util.stream.IntStream;
import java.util.stream.Stream;

/** A real server process on free loopback ports, with its data in a temporary directory. */
final class TestServer implements AutoCloseable {
    static final Duration PATIENT = Duration.ofSeconds(30);

    private final Path directory;
    private final List<String> options;
    private int port;
    private int peerPort;
    private Process process;

    TestServer(String... options) throws Exception {
        directory = Files.createTempDirectory("lkj");
        this.options = List.of(options);
        // Another process can take a port before the server binds it.
        for (int attempt = 0; attempt < 5; attempt++) {
            port = freePort();
            peerPort = freePort();
            if (launch()) {
                return;
            }
        }
        throw new IllegalStateException(Files.readString(directory.resolve("server.log")));
    }

    /** Starts a server on given ports, for options that must name those ports. */
    TestServer(int port, int peerPort, String... options) throws Exception {
        directory = Files.createTempDirectory("lkj");
        this.options = List.of(options);
        this.port = port;
        this.peerPort = peerPort;
        if (!launch()) {
            String log = Files.readString(directory.resolve("server.log"));
            close();
            throw new IllegalStateException(log);
        }
    }

    /** Starts the servers of one cluster. The caller must close them. */
    static List<TestServer> cluster(int size, String... options) throws Exception {
        List<Integer> ports = new ArrayList<>();
        while (ports.size() < 2 * size) {
            int port = freePort();
            if (!ports.contains(port)) {
                ports.add(port);
            }
        }
        String members = IntStream.range(0, size)
            .mapToObj(index -> (index + 1) + "=127.0.0.1:" + ports.get(size + index))
            .collect(Collectors.joining(","));
        List<TestServer> cluster = new ArrayList<>();
        for (int index = 0; index < size; index++) {
            Stream<String> own = Stream.of("--id", Integer.toString(index + 1),
                "--cluster", members, "--advertise", "127.0.0.1:" + ports.get(index));
            cluster.add(new TestServer(ports.get(index), ports.get(size + index),
                Stream.concat(own, Stream.of(options)).toArray(String[]::new)));
        }
        return cluster;
    }

    static String binary() {
        String path = System.getProperty("lockkeeper.bin", System.getenv("LOCKKEEPER_BIN"));
        return Objects.requireNonNull(path, "set LOCKKEEPER_BIN to the lockkeeper executable");
    }

    /** Returns a port above Linux's ephemeral range, which concurrent suites use. */
    static int freePort() throws IOException {
        for (int attempt = 1; ; attempt++) {
            int port = ThreadLocalRandom.current().nextInt(61_000, 65_536);
            try (var socket = new ServerSocket(port, 1, InetAddress.getLoopbackAddress())) {
                return socket.getLocalPort();
            } catch (BindException error) {
                if (attempt == 100) {
                    throw error;
                }
            }
        }
    }

    /** Runs a command that must succeed, and returns its standard output. */
    static String execute(Path directory, List<String> command) throws Exception {
        Path errors = Files.createTempFile(directory, "stderr", ".log");
        Process child = builder(command).directory(directory.toFile())
            .redirectError(errors.toFile()).start();
        child.getOutputStream().close();
        String output = new String(child.getInputStream().readAllBytes(), StandardCharsets.UTF_8);
        int status = child.waitFor();
        assertEquals(0, status, command + ": " + Files.readString(errors));
        return output.strip();
    }

    static void await(Callable<Boolean> condition) throws Exception {
        long end = System.nanoTime() + PATIENT.toNanos();
        while (!condition.call()) {
            assertTrue(System.nanoTime() - end < 0, "timed out waiting for a condition");
            Thread.sleep(5);
        }
    }

    int port() {
        return port;
    }

    String address() {
        return "127.0.0.1:" + port;
    }

    String url() {
        return "lockkeeper://" + address();
    }

    String adminUrl() {
        // Only a server with access control has an admin socket.
        return "unix:" + directory.resolve(options.contains("--tls") ? "data/admin.sock" : "sock");
    }

    Lockkeeper connect() throws InterruptedException {
        return Lockkeeper.builder().url(url()).ttl(PATIENT).connect();
    }

    /** Runs the command line with full permissions. */
    String cli(String... arguments) throws Exception {
        List<String> command = new ArrayList<>(List.of(binary(), "--url", adminUrl()));
        command.addAll(List.of(arguments));
        return execute(directory, command);
    }

    void revoke(Lease lease) throws Exception {
        cli("unlock", lease.name(), "--yes", "--if-token", Long.toString(lease.token()));
    }

    void forceRelease(Lease lease) throws Exception {
        cli("unlock", lease.name(), "--yes", "--now", "--if-token", Long.toString(lease.token()));
    }

    void kill() {
        process.destroyForcibly().onExit().join();
    }

    void restart() throws Exception {
        kill();
        await(this::launch);
    }

    @Override
    public void close() throws IOException {
        kill();
        try (Stream<Path> paths = Files.walk(directory)) {
            paths.sorted(Comparator.reverseOrder()).map(Path::toFile).forEach(File::delete);
        }
    }

    private static ProcessBuilder builder(List<String> command) {
        ProcessBuilder builder = new ProcessBuilder(command);
        builder.environment().keySet().removeIf(name -> name.startsWith("LOCKKEEPER_"));
        return builder;
    }

    private boolean launch() throws Exception {
        Path data = Files.createDirectories(directory.resolve("data"));
        List<String> command = new ArrayList<>(List.of(binary(), "server", "--data-dir",
            data.toString(), "--listen", address(),
            "--listen-peer", "127.0.0.1:" + peerPort));
        command.addAll(options);
        if (!options.contains("--tls")) {
            command.add("--insecure");
        }
        ProcessBuilder builder = builder(command);
        builder.environment().put("LOCKKEEPER_LISTEN_UNIX", directory.resolve("sock").toString());
        process = builder.redirectErrorStream(true)
            .redirectOutput(directory.resolve("server.log").toFile()).start();
        Runtime.getRuntime().addShutdownHook(new Thread(process::destroyForcibly));
        await(() -> !process.isAlive() || isServing());
        return process.isAlive();
    }

    private boolean isServing() throws InterruptedException {
        try {
            Lockkeeper.builder().url(adminUrl()).connectTimeout(Duration.ofMillis(20)).connect()
                .close();
            return true;
        } catch (UnavailableException starting) {
            return false;
        }
    }
}
