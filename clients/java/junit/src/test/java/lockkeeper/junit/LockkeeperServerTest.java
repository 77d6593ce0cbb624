package lockkeeper.junit;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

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
