package lockkeeper;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Duration;
import java.util.List;
import java.util.Map;
import java.util.Random;
import java.util.concurrent.Callable;
import java.util.regex.Pattern;
import java.util.stream.Stream;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;
import org.junit.jupiter.api.io.TempDir;

@Timeout(value = 90, threadMode = Timeout.ThreadMode.SEPARATE_THREAD)
class TlsTest {
    @TempDir
    private Path directory;

    @Test
    void anAccessTokenVerifiesTheServerAndLimitsTheClient() throws Exception {
        try (var server = clusterCaServer("cluster.pem")) {
            String url = tokenUrl(server, "ci", "write", "deploy");
            try (var client = Lockkeeper.connect(url)) {
                HeldLock lock = client.lock("deploy/prod").acquire();
                expectDenied(() -> client.lock("billing").acquire());
                assertFalse(client.toString().contains("lk1_"));
                server.restart();
                lock.release();
            }
            server.cli("access", "token", "ci", "--only");
            expectDenied(() -> Lockkeeper.connect(url));
        }
    }

    @Test
    void aClientWithoutAccessRulesReconnectsAndReleasesItsLock() throws Exception {
        lockkeeper("cert", "new", "cluster.pem");
        var cluster = TestServer.cluster(2, "--tls", directory.resolve("cluster.pem").toString());
        try (var first = cluster.get(0); var second = cluster.get(1)) {
            String url = tokenUrl(first, "ci", "write", "deploy") + "," + second.address();
            try (var client = Lockkeeper.builder().url(url).ttl(TestServer.PATIENT).connect()) {
                HeldLock lock = client.lock("deploy").acquire();
                first.cli("access", "withdraw", "ci", "deploy");
                first.restart();
                second.restart();
                lock.release();
                expectDenied(() -> client.lock("deploy").acquire());
            }
        }
    }

    @Test
    void theHandshakesOfASlowLinkMayTogetherExceedTheDialTimeout() throws Exception {
        try (var server = clusterCaServer("cluster.pem"); var proxy = new FaultProxy(server)) {
            String token = token(tokenUrl(server, "ci", "admin"));
            // The dial timeout is 5 s. TLS and authentication each need a round trip.
            proxy.slowReplies(Duration.ofMillis(2_600), Long.MAX_VALUE);
            proxy.client(Duration.ofSeconds(20)).accessToken(token)
                .connectTimeout(TestServer.PATIENT).connect().close();
        }
    }

    @Test
    void aTokenFileIsReadAgainAfterARotation() throws Exception {
        try (var server = clusterCaServer("cluster.pem")) {
            Path file = directory.resolve("token");
            Files.writeString(file, "\ufeff" + token(tokenUrl(server, "ci", "admin")) + "\r\n");
            try (var client = Lockkeeper.builder().url(server.url()).accessTokenFile(file)
                    .ttl(TestServer.PATIENT).connect()) {
                HeldLock lock = client.lock("deploy").acquire();
                Files.writeString(file, token(tokenUrl(server, "ci", "--only")));
                lock.confirm();
                assertTrue(lock.isHeld());
            }
        }
    }

    @Test
    void serversOfAnotherCaAndPlaintextServersAreRejected() throws Exception {
        try (var server = clusterCaServer("cluster.pem"); var plain = new TestServer()) {
            expectConfig("different CA",
                Lockkeeper.builder().url(server.url()).accessToken(TargetTest.token(0)));
            lockkeeper("cert", "new", "other.pem");
            expectConfig("TLS failed", Lockkeeper.builder().url(server.url())
                .tls(directory.resolve("other.pem")));
            expectConfig("does not use TLS",
                Lockkeeper.builder().url(plain.url()).accessToken(TargetTest.token(0)));
        }
    }

    @Test
    void aClusterCaFileVerifiesTheServer() throws Exception {
        try (var server = clusterCaServer("cluster.pem")) {
            Path authority = directory.resolve("ca.pem");
            String pem = lockkeeper("cert", "authority", "cluster.pem");
            Files.writeString(authority, "\ufeff" + pem.replace("\n", "\r\n"));
            server.cli("access", "allow", "anyone", "write", "public");
            try (var client = Lockkeeper.connect(server.url() + "?tls=" + authority)) {
                assertTrue(client.lock("public/a").acquire().isHeld());
            }
            Files.writeString(authority, pem.substring(0, 200));
            expectConfig("truncated", Lockkeeper.builder().url(server.url()).tls(authority));
        }
    }

    @Test
    void anExternalCaChecksHostNamesAndIdentifiesClients() throws Exception {
        openssl("req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=Acme "
            + "-keyout ca.key -out ca.crt");
        Path files = issue("server", "ecparam -name prime256v1 -genkey",
            "subjectAltName=DNS:localhost,DNS:locks.internal");
        Path config = Files.writeString(directory.resolve("server.toml"),
            "tls_peer_name = \"locks.internal\"\n");
        try (var server = new TestServer("--tls", files.toString(), "--config", "" + config)) {
            String url = "lockkeeper://localhost:" + server.port();
            Map<String, String> keys = Map.of("sec1", "ecparam -name prime256v1 -genkey",
                "pkcs1", "genrsa -traditional", "pkcs8", "genpkey -algorithm ed25519");
            for (var key : keys.entrySet()) {
                String name = key.getKey();
                Path identity = issue(name, key.getValue(), "extendedKeyUsage=clientAuth");
                server.cli("access", "allow", "x509:CN=" + name, "write", name);
                try (var client = Lockkeeper.connect(url + "?tls=" + identity)) {
                    assertTrue(client.lock(name).acquire().isHeld());
                    expectDenied(() -> client.lock("other").acquire());
                }
            }
            expectConfig("TLS failed", Lockkeeper.builder().url(server.url()).tls(files));
            String token = token(tokenUrl(server, "ci", "admin"));
            Lockkeeper.builder().url(url).accessToken(token).connect().close();
            expectConfig("TLS failed", Lockkeeper.builder().url(server.url()).accessToken(token));
        }
    }

    @Test
    void damagedPemFilesLoadOrFailWithAConfigurationError() throws Exception {
        openssl("req -x509 -newkey rsa:2048 -nodes -subj /CN=Acme -keyout ca.key -out ca.crt");
        String pem = Files.readString(directory.resolve("ca.crt"))
            + Files.readString(directory.resolve("ca.key"));
        Random random = new Random(6);
        int rejected = 0;
        for (int round = 0; round < 200; round++) {
            StringBuilder damaged = new StringBuilder(pem);
            damaged.setCharAt(random.nextInt(pem.length()), "Az9/-=\n".charAt(random.nextInt(7)));
            try {
                PemFiles.read(Files.writeString(directory.resolve("damaged.pem"), damaged));
            } catch (ConfigException expected) {
                rejected++;
            }
        }
        assertTrue(rejected > 0 && rejected < 200);
    }

    private Path issue(String name, String keyCommand, String extension) throws Exception {
        Path files = Files.createDirectory(directory.resolve(name));
        Files.writeString(files.resolve("tls.key"), openssl(keyCommand) + "\n");
        openssl("req -x509 -CA ca.crt -CAkey ca.key -subj /CN=" + name + " -key " + name
            + "/tls.key -out " + name + "/tls.crt -addext basicConstraints=CA:FALSE -addext "
            + extension);
        Files.copy(directory.resolve("ca.crt"), files.resolve("ca.crt"));
        return files;
    }

    private String openssl(String arguments) throws Exception {
        return TestServer.execute(directory, List.of(("openssl " + arguments).split(" ")));
    }

    private String lockkeeper(String... arguments) throws Exception {
        return TestServer.execute(directory,
            Stream.concat(Stream.of(TestServer.binary()), Stream.of(arguments)).toList());
    }

    private TestServer clusterCaServer(String file) throws Exception {
        lockkeeper("cert", "new", file);
        return new TestServer("--tls", directory.resolve(file).toString());
    }

    private static String tokenUrl(TestServer server, String... arguments) throws Exception {
        String output = server.cli(Stream.concat(Stream.of("access", "token"), Stream.of(arguments))
            .toArray(String[]::new));
        return "lockkeeper://" + token(output) + "@" + server.address();
    }

    private static String token(String text) {
        return Pattern.compile("lk1_[\\w-]+").matcher(text).results().findFirst().orElseThrow()
            .group();
    }

    private static void expectDenied(Callable<?> call) {
        assertEquals("LK-DENIED", assertThrows(RefusedException.class, call::call).code());
    }

    private static void expectConfig(String cause, Lockkeeper.Builder builder) {
        String message = assertThrows(ConfigException.class, builder::connect).getMessage();
        assertTrue(message.contains(cause), message);
    }
}
