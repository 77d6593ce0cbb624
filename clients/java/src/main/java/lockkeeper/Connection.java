package lockkeeper;

import java.io.Closeable;
import java.io.IOException;
import java.io.OutputStream;
import java.net.InetSocketAddress;
import java.net.Proxy;
import java.net.Socket;
import java.net.StandardProtocolFamily;
import java.net.UnixDomainSocketAddress;
import java.nio.channels.Channels;
import java.nio.channels.SocketChannel;
import java.util.concurrent.Future;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.concurrent.atomic.AtomicReference;

/**
 * A blocking connection to one server. Only the library's own threads read and write, so
 * interrupting a caller cannot close it.
 */
final class Connection {
    private static final long AUTHENTICATE_ID = 1;
    private static final long CLUSTER_STATUS_ID = 2;
    private static final String TLS_REQUIRED = "(lockkeeper://host?tls=ca.pem)";

    /** The server rejected the client's credentials. */
    static final class Denied extends IOException {
        private static final long serialVersionUID = 1;

        Denied(String message) {
            super(message);
        }
    }

    interface Step {
        void run() throws IOException;
    }

    /** Linked early. See {@link Background#bind}. */
    final Runnable closeTask = this::close;
    private final Server server;
    /** The socket below TLS. Closing an SSLSocket instead could block behind a stalled write. */
    private final Closeable transport;
    private Target origin;
    private FrameReader reader;
    private OutputStream output;
    private Response.Cluster cluster;
    private boolean isStatusDenied;

    Connection(Server server) throws IOException {
        this.server = server;
        transport = server.endpoint().isUnix() ? SocketChannel.open(StandardProtocolFamily.UNIX)
            : new Socket(Proxy.NO_PROXY);
    }

    /**
     * Connects and authenticates, or closes the connection. The timeout applies to each round trip,
     * so that a link that is fast enough for heartbeats is also fast enough to connect.
     */
    void open(Target target, long timeout) throws IOException {
        origin = target;
        within(timeout, this::connect);
        within(timeout, () -> openStreams(target));
        within(timeout, () -> handshake(server.endpoint().isUnix() ? null : target.token()));
    }

    /** Sends a request and returns its first response, or closes the connection. */
    Response call(long id, byte[] body, long timeout) throws IOException {
        AtomicReference<Response> response = new AtomicReference<>();
        within(timeout, () -> {
            ProtoWriter request = new ProtoWriter();
            request.frame(id, 0, body);
            request.drainTo(output);
            response.set(await(id));
        });
        return response.get();
    }

    /** Runs a step, and closes the connection if it fails or times out. */
    void within(long timeout, Step step) throws IOException {
        AtomicBoolean isSettled = new AtomicBoolean();
        Future<?> timer = Background.schedule(timeout, () -> {
            if (!isSettled.getAndSet(true)) {
                close();
            }
        });
        try {
            step.run();
        } catch (IOException | RuntimeException error) {
            if (!isSettled.getAndSet(true)) {
                close();
                throw error;
            }
        } finally {
            timer.cancel(false);
        }
        if (isSettled.getAndSet(true)) {
            throw new IOException("the connection timed out after " + timeout / 1_000_000 + " ms");
        }
    }

    Server server() {
        return server;
    }

    /** Returns the URL that was current when the connection was opened. */
    Target origin() {
        return origin;
    }

    FrameReader reader() {
        return reader;
    }

    OutputStream output() {
        return output;
    }

    /** Returns the cluster status, or null if the server has none. */
    Response.Cluster cluster() {
        return isUnjoined() ? null : cluster;
    }

    /** Whether this is a gateway, which contacts its backend only for a session. */
    boolean isGateway() {
        return cluster != null && !cluster.backend().isEmpty();
    }

    /** Whether the server has no cluster ID yet, and may still bootstrap its own cluster. */
    boolean isUnjoined() {
        return cluster != null && cluster.id().isEmpty();
    }

    /** Whether the client has no access rule. It can then only keep and release its locks. */
    boolean isStatusDenied() {
        return isStatusDenied;
    }

    /** Closes the connection, and unblocks its threads. */
    void close() {
        try {
            transport.close();
        } catch (IOException error) {
            Background.log(System.Logger.Level.DEBUG, "cannot close " + server + ": " + error);
        }
    }

    private void connect() throws IOException {
        Endpoint endpoint = server.endpoint();
        if (transport instanceof SocketChannel channel) {
            channel.connect(UnixDomainSocketAddress.of(endpoint.host()));
        } else if (transport instanceof Socket socket) {
            socket.setTcpNoDelay(true);
            socket.connect(new InetSocketAddress(server.address(), endpoint.port()));
        }
    }

    private void openStreams(Target target) throws IOException {
        if (transport instanceof SocketChannel channel) {
            reader = new FrameReader(Channels.newInputStream(channel));
            output = Channels.newOutputStream(channel);
            return;
        }
        Socket socket = (Socket) transport;
        if (target.token() != null || target.tls() != null) {
            socket = Tls.connect(socket, server.endpoint(), target);
        }
        reader = new FrameReader(socket.getInputStream());
        output = socket.getOutputStream();
    }

    private void handshake(AccessToken token) throws IOException {
        var request = new ProtoWriter().raw(FrameReader.HANDSHAKE, FrameReader.HANDSHAKE.length);
        if (token != null) {
            request.frame(AUTHENTICATE_ID, 0, Requests.authenticate(token.reveal()));
        }
        request.frame(CLUSTER_STATUS_ID, 0, Requests.CLUSTER_STATUS);
        request.drainTo(output);
        reader.readHandshake();
        if (token != null) {
            Response response = await(AUTHENTICATE_ID);
            if (!(response instanceof Response.Done)) {
                String why = Failure.of(response).message();
                throw response instanceof Response.Refused ? new Denied(why) : new IOException(why);
            }
        }
        Response response = await(CLUSTER_STATUS_ID);
        if (response instanceof Response.Cluster status) {
            cluster = status;
        }
        isStatusDenied = response instanceof Response.Refused;
    }

    private Response await(long id) throws IOException {
        while (true) {
            Response.Frame frame = reader.read();
            if (frame.body() instanceof Response.Goodbye goodbye) {
                String why = goodbye.message();
                throw why.contains(TLS_REQUIRED) ? new Denied(why) : new IOException(why);
            }
            if (frame.id() == id) {
                return frame.body();
            }
        }
    }
}
