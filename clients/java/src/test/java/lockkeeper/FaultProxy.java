package lockkeeper;

import java.io.IOException;
import java.net.InetAddress;
import java.net.ServerSocket;
import java.net.Socket;
import java.time.Duration;
import java.util.Arrays;
import java.util.Collections;
import java.util.List;
import java.util.Queue;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentLinkedQueue;
import java.util.concurrent.Executors;
import java.util.concurrent.ScheduledExecutorService;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicInteger;

/** A TCP proxy in front of a test server, which can delay either direction and cut connections. */
final class FaultProxy implements AutoCloseable {
    private final ServerSocket listener = new ServerSocket(0, 50, InetAddress.getLoopbackAddress());
    private final Queue<Socket> sockets = new ConcurrentLinkedQueue<>();
    private final AtomicInteger heldReplies = new AtomicInteger();
    private final ScheduledExecutorService delayed =
        Executors.newSingleThreadScheduledExecutor(task -> Background.thread("proxy", task));
    private final Thread acceptor = Background.thread("proxy", this::accept);
    private final Queue<FaultProxy> detours = new ConcurrentLinkedQueue<>();
    private volatile int serverPort;
    private volatile long latencyMs;
    private volatile long bytesPerSecond = Long.MAX_VALUE;
    private volatile CompletableFuture<Void> requests = CompletableFuture.completedFuture(null);
    private volatile CompletableFuture<Void> replies = CompletableFuture.completedFuture(null);

    FaultProxy(TestServer server) throws IOException {
        serverPort = server.port();
        acceptor.start();
    }

    String address() {
        return "127.0.0.1:" + listener.getLocalPort();
    }

    Lockkeeper.Builder client(Duration ttl) {
        return Lockkeeper.builder().url("lockkeeper://" + address()).ttl(ttl);
    }

    /** Returns how many connections the proxy has forwarded. */
    int connections() {
        return sockets.size() / 2;
    }

    /** Returns how many reads from the server were delayed. */
    int heldReplies() {
        return heldReplies.get();
    }

    /** Simulates the latency and the bandwidth, in bytes per second, of the replies. */
    void slowReplies(Duration latency, long bandwidth) {
        latencyMs = latency.toMillis();
        bytesPerSecond = bandwidth;
    }

    void holdReplies() {
        replies = new CompletableFuture<>();
    }

    void blackHole() {
        requests = new CompletableFuture<>();
        holdReplies();
    }

    /** Closes all connections, and forwards new ones to {@code server}. */
    void redirect(TestServer server) throws IOException {
        serverPort = server.port();
        cut();
    }

    /** Forwards the next {@code count} connections to {@code other}, as a load balancer might. */
    void detour(FaultProxy other, int count) {
        detours.addAll(Collections.nCopies(count, other));
    }

    /** Sends bytes to the client of the first connection, ahead of the delayed replies. */
    void injectReply(byte[] bytes) throws IOException {
        sockets.element().getOutputStream().write(bytes);
    }

    void heal() {
        requests.complete(null);
        replies.complete(null);
    }

    /** Closes all connections, which discards the delayed bytes, and then heals. */
    void cut() throws IOException {
        for (Socket socket : List.copyOf(sockets)) {
            socket.close();
        }
        heal();
    }

    @Override
    public void close() throws IOException {
        listener.close();
        // A blocked accept() can still return a connection, which must be cut as well.
        try {
            acceptor.join();
        } catch (InterruptedException interrupt) {
            Thread.currentThread().interrupt();
        }
        delayed.shutdown();
        cut();
    }

    private void accept() {
        try {
            while (true) {
                Socket client = listener.accept();
                sockets.add(client);
                FaultProxy detour = detours.poll();
                int port = detour == null ? serverPort : detour.listener.getLocalPort();
                Socket server = new Socket(InetAddress.getLoopbackAddress(), port);
                sockets.add(server);
                Background.thread("proxy", () -> pump(client, server, false)).start();
                Background.thread("proxy", () -> pump(server, client, true)).start();
            }
        } catch (IOException closed) {
            // The test has closed the proxy.
        }
    }

    private void pump(Socket from, Socket to, boolean isReply) {
        byte[] buffer = new byte[16 << 10];
        try (from; to) {
            to.setTcpNoDelay(true);
            for (int count = 0; count >= 0; count = from.getInputStream().read(buffer)) {
                CompletableFuture<Void> gate = isReply ? replies : requests;
                if (isReply && count > 0 && !gate.isDone()) {
                    heldReplies.incrementAndGet();
                }
                gate.join();
                if (isReply && count > 0) {
                    Thread.sleep(1000L * count / bytesPerSecond);
                }
                if (isReply && latencyMs > 0) {
                    byte[] bytes = Arrays.copyOf(buffer, count);
                    delayed.schedule(() -> {
                        to.getOutputStream().write(bytes);
                        return null;
                    }, latencyMs, TimeUnit.MILLISECONDS);
                } else {
                    to.getOutputStream().write(buffer, 0, count);
                }
            }
        } catch (IOException | InterruptedException closed) {
            // Closing both sockets passes the failure on.
        }
    }
}
