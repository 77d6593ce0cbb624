package lockkeeper;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Duration;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;
import java.util.regex.Pattern;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.io.TempDir;

/** Competes for a lock with an {@link Application} whose JVM shuts down or lacks resources. */
class ApplicationTest extends ServerFixture {
    /** No test can pass by waiting for this TTL. */
    private static final Duration ENDLESS = Duration.ofMinutes(5);
    private static final Duration TTL = Duration.ofSeconds(5);

    @TempDir
    Path directory;
    private Process process;

    @AfterEach
    void stopApplication() {
        process.destroyForcibly().onExit().join();
    }

    @Test
    void sigtermKeepsTheLockUntilItsBlockEnds() throws Exception {
        terminateDuring("block");
        assertThrows(LockTimeoutException.class,
            () -> other.lock(name).acquire(Duration.ofMillis(500)));
        proceed();
        other.lock(name).acquire(PATIENT).close();
        process.waitFor();
    }

    @Test
    void aJobThatFinishesAfterSigtermStoresItsResult() throws Exception {
        terminateDuring("once");
        proceed();
        assertEquals(7, other.once(name).repeatInterrupted().run(int.class, lease -> 0));
    }

    @Test
    void aShutdownHookDoesNotWaitForTheThreadThatCalledExit() throws Exception {
        start("exit", server.url(), ENDLESS);
        assertEquals(0, process.waitFor());
        other.lock(name).acquire(Duration.ZERO).close();
    }

    @Test
    void exitKeepsALockThatAnotherThreadUsesAndNamesIt() throws Exception {
        start("shared-exit", server.url(), ENDLESS);
        expect("these locks: " + name);
        assertTrue(other.lock(name).tryAcquire().isEmpty());
        proceed();
        assertEquals(0, process.waitFor());
    }

    @Test
    void closeStopsWaitingForAThreadThatCallsExitLater() throws Exception {
        terminateDuring("late-exit");
        expect("these locks: " + name);
        proceed();
        other.lock(name).acquire(PATIENT).close();
    }

    /** A lambda stays unusable if a full heap fails its first use. */
    @Test
    void reportingALossLinksNoLambda() throws Exception {
        start("loss", server.url(), ENDLESS);
        expect("loss ends");
        String[] log = Files.readString(directory.resolve("log")).split("loss (starts|ends)");
        Pattern lambda = Pattern.compile("lockkeeper\\.\\w+\\$\\$Lambda");
        assertTrue(lambda.matcher(log[0]).find());
        assertFalse(lambda.matcher(log[1]).find(), log[1]);
    }

    @Test
    void workIsInterruptedWhileTheHeapIsFullAndTheClientRecovers() throws Exception {
        try (var proxy = new FaultProxy(server)) {
            start("heap", "lockkeeper://" + proxy.address(), TTL);
            expect("working");
            proceed();
            proxy.blackHole();
            other.lock(name).acquire().close();
            proceed();
            expect("stopped: EXPIRED");
            proxy.cut();
            expect("recovered");
        }
    }

    @Test
    void starvedVirtualThreadsStopNeitherRenewalsNorTheDeadline() throws Exception {
        try (var proxy = new FaultProxy(server)) {
            start("carriers", "lockkeeper://" + proxy.address(), TTL);
            expect("working");
            CompletableFuture<HeldLock> rival = enqueue(other.lock(name));
            proxy.cut();
            assertThrows(TimeoutException.class,
                () -> rival.get(TTL.toSeconds() + 1, TimeUnit.SECONDS));
            proxy.blackHole();
            rival.get().close();
            expect("stopped: EXPIRED");
        }
    }

    private void terminateDuring(String scenario) throws Exception {
        start(scenario, server.url(), ENDLESS);
        expect("working");
        // Process.destroy would also close the application's input.
        process.toHandle().destroy();
        expect("closing");
    }

    private void start(String scenario, String url, Duration ttl) throws IOException {
        process = new ProcessBuilder(System.getProperty("java.home") + "/bin/java", "-Xmx16m",
            "-XX:+UseSerialGC", "-XX:-UseTLAB", "-XX:TieredStopAtLevel=1",
            "-Djdk.virtualThreadScheduler.parallelism=2",
            "-Xlog:class+load=" + (scenario.equals("loss") ? "info" : "off"),
            "-cp", System.getProperty("java.class.path"), Application.class.getName(),
            scenario, url, name, ttl.toString())
            .redirectErrorStream(true).redirectOutput(directory.resolve("log").toFile()).start();
    }

    private void proceed() throws IOException {
        process.getOutputStream().write(7);
        process.getOutputStream().flush();
    }

    private void expect(String text) throws Exception {
        Path log = directory.resolve("log");
        try {
            TestServer.await(() -> Files.readString(log).contains(text));
        } catch (AssertionError timeout) {
            throw new AssertionError("no \"" + text + "\" in: " + Files.readString(log), timeout);
        }
    }
}
