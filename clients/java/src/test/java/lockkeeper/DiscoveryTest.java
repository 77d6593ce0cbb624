package lockkeeper;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Duration;
import java.util.ArrayDeque;
import java.util.Deque;
import java.util.List;
import java.util.concurrent.atomic.AtomicReference;
import java.util.stream.IntStream;
import java.util.stream.Stream;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.io.TempDir;

/** The fixture's server plays the part of another cluster. */
class DiscoveryTest extends ServerFixture {
    private final Deque<AutoCloseable> resources = new ArrayDeque<>();

    @AfterEach
    void closeResources() throws Exception {
        for (AutoCloseable resource : resources) {
            if (resource instanceof Lockkeeper unused) {
                ServerFixture.discard(unused);
            }
            resource.close();
        }
    }

    @Test
    void aLockSurvivesTheOnlyServerInTheUrlUnlessDiscoveryIsDisabled() throws Exception {
        List<TestServer> cluster = startCluster(3);
        String url = cluster.get(0).url();
        Lockkeeper moving = connectAndDiscover(url, 2);
        Lockkeeper fixed = closeLater(builder(url + "?discover=false")
            .ttl(Duration.ofSeconds(10)).connectTimeout(Duration.ofSeconds(5)).connect());
        HeldLock kept = moving.lock(name).acquire();
        HeldLock lost = fixed.lock(name + "/fixed").acquire();
        lost.confirm();
        cluster.get(0).kill();
        assertEquals(LossReason.EXPIRED, lost.lost().get());
        kept.confirm();
        assertEquals(kept.sessionId(), moving.lock(name + "/next").acquire().sessionId());
        assertTrue(closeLater(cluster.get(1).connect()).lock(name).tryAcquire().isEmpty());
    }

    @Test
    void anAdvertisedAddressOfAnotherClusterIsNotUsed() throws Exception {
        client.lock(name + "/elected").acquire();
        TestServer own = closeLater(new TestServer("--advertise", server.address()));
        Lockkeeper misled = connectAndDiscover(own.url(), 1);
        HeldLock lock = misled.lock(name).acquire();
        own.kill();
        TestServer.await(() -> outage(misled).contains("does not belong to this client's cluster"));
        own.restart();
        lock.confirm();
    }

    @Test
    void aDiscoveredServerOfAnotherProtocolIsATemporaryError() throws Exception {
        int peerPort = TestServer.freePort();
        TestServer own = closeLater(new TestServer(TestServer.freePort(), peerPort,
            "--advertise", "127.0.0.1:" + peerPort));
        FaultProxy proxy = closeLater(new FaultProxy(own));
        Lockkeeper misled = connectAndDiscover("lockkeeper://" + proxy.address(), 1);
        TestServer.await(() -> discovered(misled).get(0).port() == peerPort);
        proxy.close();
        TestServer.await(() -> outage(misled).contains("127.0.0.1:" + peerPort));
    }

    @Test
    void aChangedUrlFileDiscardsTheDiscoveredServers(@TempDir Path directory) throws Exception {
        FaultProxy proxy = closeLater(new FaultProxy(startCluster(1).get(0)));
        Path file = Files.writeString(directory.resolve("url"), "lockkeeper://" + proxy.address());
        Lockkeeper moving = connectAndDiscover("file:" + file, 1);
        HeldLock lock = moving.lock(name).acquire();
        // The new URL fails at first, so a client that kept the list would use the old cluster.
        TestServer next = closeLater(new TestServer());
        next.kill();
        Files.writeString(file, next.url());
        proxy.close();
        TestServer.await(() -> outage(moving).contains(next.address()));
        next.restart();
        assertEquals(LossReason.SESSION_ENDED, lock.lost().get());
    }

    @Test
    void theClusterCheckCountsOnlyDiscoveredServersOfTheListingCluster() throws Exception {
        TestServer own = closeLater(new TestServer());
        TestServer unrelated = closeLater(new TestServer());
        Response.Cluster known = open(own).cluster();
        open(unrelated);
        Connection stray = open(server);
        Servers servers = new Servers(() -> Target.parse(server.url()));
        servers.useCluster(known.id());
        servers.learn(servers.target(),
            new Response.ServerList(known.id(), List.of(own.address(), unrelated.address())));
        assertTrue(assertThrows(IOException.class,
            () -> ClusterCheck.verify(servers, servers.target(), stray))
            .getMessage().contains("different cluster"));
        own.kill();
        ClusterCheck.verify(servers, servers.target(), stray);
        assertEquals(stray.cluster().id(), servers.cluster());
        assertEquals(Discovered.NONE, servers.discovered());
    }

    @Test
    void theClusterCheckRejectsAServerWithoutAClusterId() throws Exception {
        TestServer empty = closeLater(new TestServer("--join", "--id", "1"));
        Servers servers = new Servers(() -> Target.parse(empty.url() + "," + server.address()));
        servers.resolved(1);
        var connection = new Connection(Server.resolve(servers.target().endpoints().get(0)).get(0));
        try {
            connection.open(servers.target(), TestServer.PATIENT.toNanos());
            assertFalse(ClusterCheck.check(servers, connection));
            assertTrue(assertThrows(IOException.class,
                () -> ClusterCheck.verify(servers, servers.target(), connection))
                .getMessage().contains("has not joined"));
        } finally {
            connection.close();
        }
    }

    @Test
    void aNewSessionUsesADiscoveredServerOnlyIfTheUrlFails() throws Exception {
        Connection direct = open(server);
        FaultProxy proxy = closeLater(new FaultProxy(server));
        Settings settings = withList(proxy.address(), direct.cluster(), server.address());
        settings.servers().failed(new Server(Endpoint.parse(proxy.address()), null));
        assertEquals(server.address(), dial(settings, Dial.Purpose.RESUME));
        assertEquals(proxy.address(), dial(settings, Dial.Purpose.OPEN));
        proxy.close();
        assertEquals(server.address(), dial(settings, Dial.Purpose.OPEN));
    }

    @Test
    void aNewSessionTriesDiscoveredServersIfTheUrlServerIsNotReady() throws Exception {
        List<TestServer> cluster = startCluster(2);
        TestServer own = cluster.get(0);
        Response.Cluster status = open(own).cluster();
        FaultProxy alias = closeLater(new FaultProxy(own));
        Settings settings = withList(own.address(), status, alias.address());
        TestServer.await(() -> dial(settings, Dial.Purpose.OPEN).equals(own.address()));
        cluster.get(1).kill();
        TestServer.await(() -> dial(settings, Dial.Purpose.OPEN).equals(alias.address()));
        alias.close();
        assertEquals(own.address(), dial(settings, Dial.Purpose.OPEN));
    }

    @Test
    void aListFromAConnectionToAnEarlierUrlIsIgnored() {
        AtomicReference<String> url = new AtomicReference<>("lockkeeper://a");
        Servers servers = new Servers(() -> Target.parse(url.get()));
        Target earlier = servers.target();
        url.set("lockkeeper://b");
        servers.reload();
        servers.learn(earlier, new Response.ServerList("old", List.of("c:1")));
        assertEquals(Discovered.NONE, servers.discovered());
    }

    @Test
    void aListIsLimitedToValidAddressesOutsideTheUrl() {
        List<String> addresses = Stream.concat(Stream.of("a:1", "", "b:0", "unix:/x", "c:1"),
            IntStream.range(1, 100).mapToObj(port -> "c:" + port)).toList();
        assertEquals(IntStream.rangeClosed(1, 64).mapToObj(it -> new Endpoint("c", it)).toList(),
            Discovered.of(new Response.ServerList("c1", addresses), List.of(new Endpoint("a", 1)))
                .endpoints());
    }

    private <T extends AutoCloseable> T closeLater(T resource) {
        resources.push(resource);
        return resource;
    }

    /** Starts servers that advertise their client addresses. */
    private List<TestServer> startCluster(int size) throws Exception {
        List<TestServer> cluster = TestServer.cluster(size);
        cluster.forEach(this::closeLater);
        return cluster;
    }

    private static Lockkeeper.Builder builder(String url) {
        return Lockkeeper.builder().url(url).ttl(PATIENT);
    }

    /** Returns the settings of a client without a session that has discovered one server. */
    private Settings withList(String address, Response.Cluster cluster, String listed)
            throws InterruptedException {
        Settings settings = closeLater(builder("lockkeeper://" + address).connect()).settings();
        settings.servers().learn(settings.servers().target(),
            new Response.ServerList(cluster.id(), List.of(listed)));
        return settings;
    }

    /** Returns the address that wins one round of connection attempts. */
    private static String dial(Settings settings, Dial.Purpose purpose) throws Exception {
        Connection connection = new Dial(settings, purpose).run(PATIENT.toNanos());
        connection.close();
        return connection.server().endpoint().toString();
    }

    private static List<Endpoint> discovered(Lockkeeper connected) {
        return connected.settings().servers().discovered().endpoints();
    }

    /** Opens a session, and waits until the client has discovered {@code count} servers. */
    private Lockkeeper connectAndDiscover(String url, int count) throws Exception {
        Lockkeeper connected = closeLater(builder(url).connect());
        connected.lock(name + "/session").acquire();
        TestServer.await(() -> discovered(connected).size() == count);
        return connected;
    }

    /** Returns the error of a request that must find no usable server. */
    private String outage(Lockkeeper disconnected) {
        return assertThrows(UnavailableException.class,
            () -> disconnected.lock(name + "/outage").acquire(Duration.ofSeconds(2))).getMessage();
    }

    /** Opens a connection to a server after it has formed its cluster. */
    private Connection open(TestServer to) throws Exception {
        try (var waiting = to.connect()) {
            waiting.lock(name).acquire();
        }
        Target target = Target.parse(to.url());
        Connection connection = new Connection(Server.resolve(target.endpoints().get(0)).get(0));
        resources.push(connection::close);
        connection.open(target, PATIENT.toNanos());
        return connection;
    }
}
