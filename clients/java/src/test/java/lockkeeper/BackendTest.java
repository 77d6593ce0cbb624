package lockkeeper;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.nio.file.Path;
import java.time.Duration;
import java.time.ZoneOffset;
import java.util.ArrayList;
import java.util.List;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Tag;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;
import org.junit.jupiter.api.io.TempDir;

/** The client on real ZooKeeper, etcd and Consul servers. Run it with `make java-backends`. */
@Tag("backends")
@Timeout(value = 120, threadMode = Timeout.ThreadMode.SEPARATE_THREAD)
class BackendTest {
    private static final Duration TTL = Duration.ofSeconds(10);

    @TempDir
    private Path directory;
    private Processes processes;

    @BeforeEach
    void prepare() {
        processes = new Processes(directory);
    }

    @AfterEach
    void stopProcesses() throws Exception {
        processes.close();
    }

    @Test
    void otherClientsOfASidecarDoNotRenewASilentSession() throws Exception {
        Processes.Service sidecar = processes.sidecar(processes.zookeeper("").url());
        Connection silent = Processes.hold(sidecar, Duration.ofSeconds(4), "x");
        Lockkeeper rival = processes.client(sidecar.url(), TTL);
        CompletableFuture<HeldLock> granted = rival.lock("x").acquireAsync();
        TestServer.await(() -> {
            rival.ping(TTL);
            Processes.connect(sidecar).close();
            return granted.isDone();
        });
        granted.get().close();
        silent.close();
    }

    @Test
    void remainingZnodesOfALostLockBlockItUntilItIsClosed() throws Exception {
        String url = processes.zookeeper("").url();
        Lockkeeper client = processes.client(url, TTL);
        HeldLock held = client.lock("x").acquire();
        deleteFirstZnode(url, "/x");
        assertEquals(LossReason.FORCED, held.lost().get());
        assertThrows(LockBusyException.class, () -> client.lock("x").acquire(Duration.ZERO));
        held.close();
        client.lock("x").acquire(TTL).close();

        Attempt<Void> attempt =
            ((Begun.Now<Void>) client.once("job").keep(TTL).begin(Void.class)).attempt();
        deleteFirstZnode(url, "/job");
        attempt.lost().get();
        assertThrows(LockLostException.class, attempt::failed);
        client.lock("job").acquire(TTL).close();
    }

    /** The sessions start at different times, so the stall meets each phase of a renewal. */
    @Test
    void locksSurviveAStallOfZooKeeper() throws Exception {
        Processes.Service server = processes.zookeeper("");
        String url = processes.sidecar(server.url()).url();
        List<HeldLock> locks = new ArrayList<>();
        for (int index = 0; index < 30; index++) {
            locks.add(processes.client(url, TTL).lock("x" + index).acquire());
            Thread.sleep(TTL.toMillis() / 30);
        }
        processes.signal(server.process().toHandle(), "STOP");
        Thread.sleep(4_000);
        processes.signal(server.process().toHandle(), "CONT");
        Thread.sleep(TTL.toMillis());
        for (HeldLock lock : locks) {
            lock.release();
        }
    }

    @Test
    void sessionWithALongTtlIsRenewedWithoutReconnecting() throws Exception {
        Duration ttl = Duration.ofSeconds(40);
        Lockkeeper client = processes.client(processes.zookeeper("").url(), ttl);
        List<ClientState> states = new ArrayList<>();
        try (HeldLock held = client.lock("x").acquire()) {
            client.onStateChange(states::add);
            Thread.sleep(ttl.plusSeconds(2).toMillis());
            held.check();
        }
        assertEquals(List.of(ClientState.CONNECTED), states);
    }

    @Test
    void pingReportsTheBackendsState() throws Exception {
        for (Processes.Service server : List.of(processes.zookeeper(""), processes.etcd())) {
            Lockkeeper client = processes.client(server.url(), TTL);
            client.ping(TTL);
            server.process().destroyForcibly().waitFor();
            assertThrows(UnavailableException.class, () -> client.ping(Duration.ofSeconds(1)));
        }
    }

    @Test
    void connectNamesTheCauseOfItsFailure() throws Exception {
        String url = processes.zookeeper("maxClientCnxns=2").url();
        assertFails(url + "/missing", TTL, "/missing does not exist");
        assertFails(url, Duration.ofSeconds(41), "maxSessionTimeout");
        processes.client(url, TTL);
        TestServer.await(() -> {
            try {
                processes.client(builder -> builder.url(url).connectTimeout(Duration.ofSeconds(2)));
                return false;
            } catch (UnavailableException error) {
                assertTrue(error.getMessage().contains("maxClientCnxns"), error.getMessage());
                return true;
            }
        });
        assertFails("etcd://127.0.0.1:" + TestServer.freePort(), TTL, "refused");
    }

    @Test
    void schedulerQueriesWork() throws Exception {
        for (Processes.Service server : List.of(processes.zookeeper(""), processes.etcd())) {
            OnceRequest job = processes.client(server.url(), TTL).once("job")
                .schedule(Schedule.parse("0 3 * * *", ZoneOffset.UTC)
                    .withStartDelay(Duration.ofDays(1)));
            assertTrue(job.key().measureClockOffset().abs().compareTo(TTL) < 0);
            job.register();
            assertEquals(OnceRecord.State.REGISTERED, job.key().record().orElseThrow().state());
            job.begin(Void.class).close();
            TestServer.await(
                () -> job.key().record().orElseThrow().state() == OnceRecord.State.INTERRUPTED);
            OnceRecord record = job.key().record().orElseThrow();
            assertEquals(Optional.empty(), job.key().endOf(record));
            assertFalse(job.key().isRestored(record));
            assertTrue(job.repeatInterrupted().run(lease -> { }));
            assertFalse(job.run(lease -> { }));
        }
    }

    @Test
    void consulHasLocksButNoJobs() throws Exception {
        String url = processes.consul().url();
        Lockkeeper first = processes.client(url, TTL);
        LockRequest second = processes.client(url, TTL).lock("x");
        HeldLock held = first.lock("x").acquire();
        assertThrows(LockBusyException.class, () -> second.acquire(Duration.ZERO));
        CompletableFuture<HeldLock> next = ServerFixture.enqueue(second);
        held.release();
        assertTrue(next.get().token() > held.token());
        next.get().release();
        RefusedException refused = assertThrows(RefusedException.class,
            () -> first.once("job").keep(TTL).run(lease -> { }));
        assertEquals("LK-UNSUPPORTED", refused.code());
    }

    private void assertFails(String url, Duration ttl, String cause) {
        String message = assertThrows(LockkeeperException.class, () -> processes.client(
            builder -> builder.url(url).ttl(ttl).connectTimeout(Duration.ofSeconds(3))))
            .getMessage();
        assertTrue(message.contains(cause), message);
    }

    private void deleteFirstZnode(String url, String lock) throws Exception {
        String script = "import sys, kazoo.client; c = kazoo.client.KazooClient(sys.argv[1]); "
            + "c.start(); c.delete(sys.argv[2] + '/' + min(c.get_children(sys.argv[2]))); c.stop()";
        TestServer.execute(directory, List.of(System.getenv("KAZOO_PYTHON"), "-c", script,
            url.substring("zookeeper://".length()), lock));
    }
}
