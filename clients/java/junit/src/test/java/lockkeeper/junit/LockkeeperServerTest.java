package lockkeeper.junit;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.time.Duration;
import java.util.List;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.atomic.AtomicInteger;
import lockkeeper.WorkInterruptedException;
import org.junit.jupiter.api.RepeatedTest;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;
import org.junit.jupiter.api.extension.RegisterExtension;

@Timeout(60)
class LockkeeperServerTest {
    @RegisterExtension
    static final LockkeeperServer SHARED = new LockkeeperServer();
    private static final AtomicInteger SHARED_RUNS = new AtomicInteger();

    @RegisterExtension
    final LockkeeperServer server = new LockkeeperServer();

    @RepeatedTest(2)
    void onlyAStaticFieldSharesItsServer() throws Exception {
        assertTrue(server.newClient().once("job").run(lease -> { }));
        SHARED.newClient().once("job").run(lease -> SHARED_RUNS.incrementAndGet());
        assertEquals(1, SHARED_RUNS.get());
    }

    /** Uses an unregistered server in a shutdown hook, as a cached Spring context does. */
    static final class Exiting {
        public static void main(String[] arguments) {
            var client = new LockkeeperServer().newClient();
            ProcessHandle.current().children().forEach(child -> System.out.println(child.pid()));
            Runtime.getRuntime().addShutdownHook(new Thread(() -> {
                try {
                    client.ping(Duration.ofSeconds(30));
                } catch (InterruptedException | RuntimeException error) {
                    Runtime.getRuntime().halt(1);
                }
            }));
        }
    }

    @Test
    void anUnregisteredServerOutlivesShutdownHooksButNotTheJvm() throws Exception {
        Process jvm = new ProcessBuilder(ProcessHandle.current().info().command().orElseThrow(),
            "-cp", System.getProperty("java.class.path"), Exiting.class.getName()).start();
        List<Long> children = jvm.inputReader().lines().map(Long::valueOf).toList();
        assertEquals(0, jvm.waitFor());
        assertEquals(2, children.size());
        for (long child : children) {
            // An orphan that has exited has no command, even if no process has reaped it.
            while (ProcessHandle.of(child).flatMap(it -> it.info().command()).isPresent()) {
                Thread.sleep(10);
            }
        }
    }

    @Test
    void workCanLoseItsOwnLock() throws Exception {
        try (var lock = server.newClient().lock("a").acquire()) {
            var error = assertThrows(WorkInterruptedException.class, () -> lock.run(lease -> {
                server.loseLock("a");
                new CountDownLatch(1).await();
            }));
            assertEquals(InterruptedException.class, error.getCause().getClass());
        }
        assertThrows(IllegalStateException.class, () -> server.loseLock("a"));
    }
}
