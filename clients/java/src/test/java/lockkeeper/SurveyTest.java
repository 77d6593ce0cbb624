package lockkeeper;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.net.InetAddress;
import java.net.ServerSocket;
import java.time.Duration;
import java.util.List;
import java.util.Map;
import java.util.stream.Collectors;
import org.junit.jupiter.api.Test;

/** URLs that lead to the fixture's server and to another cluster. */
class SurveyTest extends ServerFixture {
    @Test
    void aNewClientUsesTheMajorityAndRefusesATie() throws Exception {
        List<TestServer> foreign = TestServer.cluster(2);
        try (var stranger = foreign.get(0); var peer = foreign.get(1);
             var b = new FaultProxy(server); var c = new FaultProxy(server);
             var silent = new ServerSocket(0, 50, InetAddress.getLoopbackAddress());
             var waiting = stranger.connect()) {
            waiting.lock(name + "/" + peer.port()).acquire();
            other.lock(name).acquire();
            Map<Character, String> addresses = Map.of('a', server.address(), 'b', b.address(),
                'c', c.address(), 'F', stranger.address(),
                's', "127.0.0.1:" + silent.getLocalPort(),
                'd', "127.0.0.1:" + TestServer.freePort());
            for (String servers : List.of("abc", "Fab", "abF", "sab", "as", "da", "Fsabc")) {
                try (var connected = builder(servers, addresses).connect();
                     var lazy = builder(servers, addresses).connectLazy()) {
                    assertTrue(connected.lock(name).tryAcquire().isEmpty(), servers);
                    assertTrue(lazy.lock(name).tryAcquire().isEmpty(), servers);
                }
            }
            for (String servers : List.of("Fa", "aF", "Fad", "sFa", "Fabd")) {
                assertTrue(assertThrows(ConfigException.class, builder(servers, addresses)::connect)
                    .getMessage().contains("different clusters"), servers);
            }
        }
    }

    @Test
    void aNewClientRefusesASingleServerWhileMostAddressesAreSilent() throws Exception {
        other.lock(name).acquire();
        Map<Character, String> addresses = Map.of('a', server.address(),
            'd', "127.0.0.2:" + server.port(), 'e', "127.0.0.3:" + server.port());
        for (String servers : List.of("ade", "dea")) {
            try (var client = builder(servers, addresses).connectTimeout(Duration.ofSeconds(2))
                    .connectLazy()) {
                assertTrue(assertThrows(UnavailableException.class, client.lock(name)::tryAcquire)
                    .getMessage().contains("single-server cluster"), servers);
            }
        }
    }

    @Test
    void aRunningClientKeepsItsClusterWhenMostAddressesAreReused() throws Exception {
        try (var foreign = new TestServer(); var waiting = foreign.connect();
             var a = new FaultProxy(server); var b = new FaultProxy(server);
             var moving = builder("abc",
                 Map.of('a', a.address(), 'b', b.address(), 'c', server.address())).connect()) {
            waiting.lock(name + "/elected").acquire();
            other.lock(name).acquire();
            HeldLock kept = moving.lock(name + "/kept").acquire();
            a.redirect(foreign);
            b.redirect(foreign);
            kept.confirm();
            assertTrue(moving.lock(name).tryAcquire().isEmpty());
            Connection next = new Dial(moving.settings(), Dial.Purpose.OPEN).run(PATIENT.toNanos());
            next.close();
            assertEquals(server.port(), next.server().endpoint().port());
        }
    }

    private static Lockkeeper.Builder builder(String servers, Map<Character, String> addresses) {
        return Lockkeeper.builder().ttl(PATIENT).url(servers.chars()
            .mapToObj(letter -> addresses.get((char) letter))
            .collect(Collectors.joining(",", "lockkeeper://", "")));
    }
}
