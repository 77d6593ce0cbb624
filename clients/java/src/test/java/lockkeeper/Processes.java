package lockkeeper;

import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.function.UnaryOperator;

/** The backend servers, sidecars and clients of one test. */
final class Processes {
    private static final Path ZOOKEEPER = Path.of("../../compat/zookeeper/servers/zookeeper.sh");

    /** A process, and the URL at which it serves. */
    record Service(Process process, String url) { }

    private final Path directory;
    private final List<Process> processes = new ArrayList<>();
    private final List<Lockkeeper> clients = new ArrayList<>();

    Processes(Path directory) {
        this.directory = directory;
    }

    /** Returns the gateways that this JVM's clients have started. */
    static List<ProcessHandle> gateways() {
        return ProcessHandle.current().children()
            .filter(child -> child.info().commandLine().orElse("").contains("--child")).toList();
    }

    static ProcessHandle onlyGateway() throws Exception {
        TestServer.await(() -> gateways().size() == 1);
        return gateways().get(0);
    }

    /** Returns a connection that sends only what the test tells it to. */
    static Connection connect(Service gateway) throws IOException {
        Target target = Target.parse(gateway.url);
        Connection connection = new Connection(new Server(target.endpoints().get(0), null));
        connection.open(target, TestServer.PATIENT.toNanos());
        return connection;
    }

    static Response call(Connection connection, long id, byte[] body) throws IOException {
        return connection.call(id, body, TestServer.PATIENT.toNanos());
    }

    /** Opens the session 7, whose secret is all zeros, and acquires a lock in it. */
    static Connection hold(Service gateway, Duration ttl, String lock) throws Exception {
        Connection holder = connect(gateway);
        Owner owner = Owner.ofThisProcess("", Map.of());
        byte[] open = Requests.openSession(7, new byte[16], ttl.toMillis(), owner);
        // A new server may have no leader yet.
        TestServer.await(() -> call(holder, -1, open) instanceof Response.SessionState);
        Response response = call(holder, 1, Requests.acquire(lock, new byte[0], false, "", null));
        if (!(response instanceof Response.Granted)) {
            throw new IOException(response.toString());
        }
        return holder;
    }

    void signal(ProcessHandle process, String name) throws Exception {
        TestServer.execute(directory, List.of("sh", "-c", "kill -" + name + " " + process.pid()));
    }

    Lockkeeper client(String url, Duration ttl) throws InterruptedException {
        return client(builder -> builder.url(url).ttl(ttl).connectTimeout(TestServer.PATIENT));
    }

    Lockkeeper client(UnaryOperator<Lockkeeper.Builder> settings) throws InterruptedException {
        clients.add(settings.apply(Lockkeeper.builder()).connect());
        return clients.get(clients.size() - 1);
    }

    Service sidecar(String url, String... options) throws Exception {
        Path socket = directory.resolve("socket-" + processes.size());
        List<String> command = new ArrayList<>(
            List.of(TestServer.binary(), "gateway", url, "--socket", socket.toString()));
        command.addAll(List.of(options));
        return new Service(start(new ProcessBuilder(command), "listening on"), "unix:" + socket);
    }

    Service zookeeper(String settings) throws Exception {
        int port = TestServer.freePort();
        ProcessBuilder server = new ProcessBuilder(ZOOKEEPER.toString());
        server.environment().putAll(Map.of("SRV_PORT", Integer.toString(port), "SRV_CFG", settings,
            "SRV_DIR", directory.resolve("zookeeper").toString()));
        return new Service(start(server, "Using checkIntervalMs"), "zookeeper://127.0.0.1:" + port);
    }

    Service etcd() throws Exception {
        String host = "127.0.0.1:" + TestServer.freePort();
        ProcessBuilder server = new ProcessBuilder("etcd", "--data-dir=" + directory + "/etcd",
            "--listen-client-urls=http://" + host, "--advertise-client-urls=http://" + host,
            "--listen-peer-urls=http://127.0.0.1:" + TestServer.freePort());
        return new Service(start(server, "ready to serve client requests"), "etcd://" + host);
    }

    Service consul() throws Exception {
        int port = TestServer.freePort();
        String ports = "ports {http=%d, server=%d, serf_lan=%d, serf_wan=-1, dns=-1, grpc=-1, "
            + "grpc_tls=-1}";
        ProcessBuilder server = new ProcessBuilder("consul", "agent", "-dev", "-hcl",
            ports.formatted(port, TestServer.freePort(), TestServer.freePort()), "-hcl",
            "disable_update_check=true");
        return new Service(start(server, "Synced node info"), "consul://127.0.0.1:" + port);
    }

    void close() throws Exception {
        clients.forEach(Processes::discard);
        processes.forEach(process -> process.destroyForcibly().onExit().join());
        TestServer.await(() -> gateways().isEmpty());
    }

    private static void discard(Lockkeeper client) {
        if (client.state() != ClientState.CLOSED) {
            ServerFixture.discard(client);
        }
    }

    private Process start(ProcessBuilder builder, String ready) throws Exception {
        Path log = directory.resolve("log-" + processes.size());
        Process process = builder.redirectErrorStream(true).redirectOutput(log.toFile()).start();
        processes.add(process);
        TestServer.await(() -> Files.readString(log).contains(ready) || !process.isAlive());
        if (!process.isAlive()) {
            throw new IOException(Files.readString(log));
        }
        return process;
    }
}
