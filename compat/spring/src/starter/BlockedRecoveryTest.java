package lockkeeper.spring;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.sql.Connection;
import java.time.Duration;
import java.util.List;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.TimeoutException;
import lockkeeper.OnceRecord;
import org.junit.jupiter.api.Test;
import org.springframework.beans.factory.annotation.Autowired;
import org.springframework.scheduling.annotation.Scheduled;

/** Takes a job over on H2, where the successor cannot abort its predecessor's transaction. */
class BlockedRecoveryTest extends BatchApplications {
    static class Successor {
        @Autowired
        Site site;

        @Scheduled(cron = "${cron}", zone = "UTC")
        @RunOnce(value = "nightly", jobs = "assign", takeOver = true, onTakeover = Takeover.RESUME,
            timeout = "6s")
        public void run() throws Exception {
            site.launch("a", "fixed");
        }
    }

    @Test
    void aBlockedRecoveryFailsAfterTheTimeoutAndCanBeRepeated() throws Exception {
        var former = runToGate(site(Resuming.class, false));
        Successor successor = siteOf(start(List.of(Site.class, Successor.class), cron,
            "url=" + url + ";LOCK_TIMEOUT=600000", "async=false")).context.getBean(Successor.class);
        server.loseLock("nightly");
        try (Connection frozen = database.getDataSource().getConnection()) {
            // A chunk holds this row lock between its checkpoint and its commit.
            frozen.setAutoCommit(false);
            frozen.createStatement().execute("UPDATE batch_step_execution SET version = version");
            long start = System.nanoTime();
            var error = assertThrows(IllegalStateException.class, successor::run);
            long seconds = Duration.ofNanos(System.nanoTime() - start).toSeconds();
            assertTrue(seconds >= 6 && seconds < 25, seconds + " s");
            assertTrue(error.getMessage().contains("idle transaction timeout"), error::toString);
            assertEquals(TimeoutException.class, error.getCause().getClass());
            assertEquals(OnceRecord.State.FAILED, state("nightly"));
            assertEquals(1, statuses().size());
            frozen.rollback();
        }
        successor.run();
        gate.complete(null);
        assertThrows(ExecutionException.class, former::get);
        assertDoneOnce(1);
    }
}
