package lockkeeper.junit;

import java.io.File;
import java.io.IOException;
import java.io.UncheckedIOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.Comparator;
import java.util.List;
import java.util.Objects;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.locks.LockSupport;
import java.util.regex.Matcher;
import java.util.regex.Pattern;
import java.util.stream.Stream;

/**
 * A {@code lockkeeper dev} process with a free loopback port and its own directory. Its waits
 * ignore interrupts, because a test may make its own thread lose a lock.
 */
final class ServerProcess implements AutoCloseable {
    private static final Pattern URL = Pattern.compile("(lockkeeper://\\S+)\n");
    private static final long TIMEOUT_SECONDS = 60;
    private static final long POLL_NANOS = TimeUnit.MILLISECONDS.toNanos(5);
    /**
     * Cleans up when the JVM has exited and thus closed the script's input. A shutdown hook would
     * stop the server while other hooks still close their clients.
     */
    private static final String REAPER =
        "trap '' HUP INT TERM PIPE; read -r line; kill -KILL \"$1\"; rm -rf \"$2\"";

    private final String binary = System.getProperty("lockkeeper.bin",
        Objects.requireNonNullElse(System.getenv("LOCKKEEPER_BIN"), "lockkeeper"));
    private final Path directory = Files.createTempDirectory("lockkeeper-");
    private Process process;
    private Process reaper;
    private final String url;

    ServerProcess() throws IOException {
        Path log = directory.resolve("log");
        try {
            process = command(List.of("dev", "--listen", "127.0.0.1:0"))
                .redirectErrorStream(true).redirectOutput(log.toFile()).start();
            reaper = new ProcessBuilder("sh", "-c", REAPER, "sh", Long.toString(process.pid()),
                directory.toString()).start();
            // The ID of a server that has exited may be reused.
            process.onExit().thenRun(reaper::destroyForcibly);
            url = awaitUrl(log);
        } catch (IOException | RuntimeException error) {
            close();
            throw error;
        }
    }

    String url() {
        return url;
    }

    String run(String... arguments) throws IOException {
        Path output = Files.createTempFile(directory, "stdout", "");
        Path errors = Files.createTempFile(directory, "stderr", "");
        Process child = command(Stream.concat(Stream.of("--url", url), Stream.of(arguments))
            .toList()).redirectOutput(output.toFile()).redirectError(errors.toFile()).start();
        child.getOutputStream().close();
        child.onExit().completeOnTimeout(child, TIMEOUT_SECONDS, TimeUnit.SECONDS).join();
        if (child.destroyForcibly().onExit().join().exitValue() != 0) {
            throw new IOException(List.of(arguments) + " exited with " + child.exitValue() + ": "
                + Files.readString(errors).strip());
        }
        return Files.readString(output);
    }

    @Override
    public void close() {
        if (process != null) {
            process.destroyForcibly().onExit().join();
        }
        try (Stream<Path> paths = Files.walk(directory)) {
            paths.sorted(Comparator.reverseOrder()).map(Path::toFile).forEach(File::delete);
        } catch (IOException error) {
            throw new UncheckedIOException(error);
        }
    }

    private ProcessBuilder command(List<String> arguments) {
        ProcessBuilder builder =
            new ProcessBuilder(Stream.concat(Stream.of(binary), arguments.stream()).toList());
        builder.environment().keySet().removeIf(name -> name.startsWith("LOCKKEEPER_"));
        builder.environment().put("TMPDIR", directory.toString());
        return builder;
    }

    private String awaitUrl(Path log) throws IOException {
        long end = System.nanoTime() + TimeUnit.SECONDS.toNanos(TIMEOUT_SECONDS);
        while (process.isAlive() && System.nanoTime() - end < 0) {
            Matcher found = URL.matcher(Files.readString(log));
            if (found.find()) {
                return found.group(1);
            }
            LockSupport.parkNanos(POLL_NANOS);
        }
        throw new IOException(binary + " did not start a server: " + Files.readString(log));
    }
}
