package lockkeeper;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;

import java.time.Duration;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import org.junit.jupiter.api.AfterAll;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.BeforeAll;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;

/** A client holds a lock through one server of a cluster, and can also reach a distant one. */
@Timeout(value = 90, threadMode = Timeout.ThreadMode.SEPARATE_THREAD)
class StandbyTest {
    private static List<TestServer> cluster;
    private static int names;

    private final String name = "test/" + ++names;
    private FaultProxy own;
    private FaultProxy distant;
    private Lockkeeper client;
    private HeldLock held;

    @BeforeAll
    static void startCluster() throws Exception {
        cluster = TestServer.cluster(3);
    }

    @AfterAll
    static void stopCluster() throws Exception {
        for (TestServer server : cluster) {
            server.close();
        }
    }

    @BeforeEach
    void connect() throws Exception {
        own = new FaultProxy(cluster.get(0));
        distant = new FaultProxy(cluster.get(1));
        distant.blackHole();
        String url = "lockkeeper://" + own.address() + "," + distant.address() + "?discover=false";
        client = Lockkeeper.builder().url(url).ttl(Duration.ofMinutes(10)).connect();
        held = client.lock(name + "/held").acquire();
        distant.cut();
        distant.slowReplies(Duration.ofMillis(200), Long.MAX_VALUE);
    }

    @AfterEach
    void disconnect() throws Exception {
        ServerFixture.discard(client);
        own.close();
        distant.close();
    }

    @Test
    void anUnansweredRequestMovesTheSessionAndItsWaiters() throws Exception {
        CompletableFuture<HeldLock> waiter = ServerFixture.enqueue(client.lock(held.name()));
        own.blackHole();
        assertEquals(held.sessionId(), client.lock(name).tryAcquire().orElseThrow().sessionId());
        held.confirm();
        held.release();
        assertEquals(held.sessionId(), waiter.get().sessionId());
    }

    @Test
    void aHolderBehindALoadBalancerSurvivesRepeatedConnectionsToASilentServer() throws Exception {
        ServerFixture.discard(client);
        try (FaultProxy balancer = new FaultProxy(cluster.get(1))) {
            // The first connection and the next three lead to the same server.
            balancer.detour(own, 4);
            String url = "lockkeeper://" + balancer.address() + "?discover=false";
            client = Lockkeeper.builder().url(url).ttl(Duration.ofSeconds(10)).connect();
            held = client.lock(name + "/balanced").acquire();
            CompletableFuture<HeldLock> waiter = ServerFixture.enqueue(client.lock(held.name()));
            own.blackHole();
            assertEquals(held.sessionId(), client.lock(name).acquire().sessionId());
            held.confirm();
            held.release();
            assertEquals(held.sessionId(), waiter.get().sessionId());
        }
    }

    @Test
    void theConnectionIsKeptIfNoOtherServerResponds() throws Exception {
        int connections = own.connections();
        int attempts = distant.connections();
        own.holdReplies();
        distant.holdReplies();
        CompletableFuture<HeldLock> pending = client.lock(name).acquireAsync();
        TestServer.await(() -> distant.connections() > attempts);
        own.heal();
        pending.get().confirm();
        assertEquals(connections, own.connections());
    }

    @Test
    void aQueuedAcquireOpensNoConnection() throws Exception {
        CompletableFuture<HeldLock> waiter = ServerFixture.enqueue(client.lock(held.name()));
        held.confirm();
        int attempts = distant.connections();
        Thread.sleep(1_500);
        assertEquals(attempts, distant.connections());
        assertFalse(waiter.isDone());
    }
}
