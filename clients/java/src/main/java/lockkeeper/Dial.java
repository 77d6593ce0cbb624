package lockkeeper;

import java.io.IOException;
import java.net.UnknownHostException;
import java.security.cert.CertificateException;
import java.util.ArrayDeque;
import java.util.ArrayList;
import java.util.Deque;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.locks.Condition;
import java.util.concurrent.locks.ReentrantLock;
import java.util.function.BooleanSupplier;
import java.util.regex.Pattern;
import java.util.stream.Collectors;
import java.util.stream.Stream;
import javax.net.ssl.SSLException;

/**
 * One round of connection attempts. The URL's servers are tried in order, then the discovered
 * servers, and those that failed recently come last. A slow attempt continues while the next one
 * starts, and the first handshake wins.
 *
 * <p>An address does not identify a server, because it may belong to a load balancer. A late
 * attempt is therefore repeated in parallel, for an existing session or a URL with one server.
 */
final class Dial {
    /** The limit on concurrent handshakes with one address, and on concurrent resume requests. */
    static final int RACERS_MAX = 4;

    private static final long STAGGER_MAX = TimeUnit.SECONDS.toNanos(1);
    private static final long HEAD_START = TimeUnit.MILLISECONDS.toNanos(200);
    private static final long HEAD_START_BEFORE_FAILED = TimeUnit.MILLISECONDS.toNanos(600);
    private static final Pattern NO_SUCH_HOST = Pattern.compile("not known|No such|No address");

    /** What the connection is for. */
    enum Purpose {
        /** The client's first connection, whose cluster the caller checks. */
        FIRST,
        /**
         * A new session. The URL may lead to another cluster by now, so discovered servers are
         * tried only after each of the URL's servers has failed or is not ready.
         */
        OPEN,
        /** An existing session, which only its own cluster knows. */
        RESUME
    }

    /** The error of one attempt. */
    private record Miss(Server server, Throwable error) { }

    private final Settings settings;
    private final Servers servers;
    private final Purpose purpose;
    private final BooleanSupplier isCancelled;
    private final ReentrantLock lock = new ReentrantLock();
    private final Condition changed = lock.newCondition();
    private final Deque<Server> waiting = new ArrayDeque<>();
    /** The discovered servers that must wait for the outcome of the URL's servers. */
    private final List<Server> deferred = new ArrayList<>();
    private final Map<Server, Long> running = new HashMap<>();
    /** The number of attempts for each address whose first attempt was repeated. */
    private final Map<Server, Integer> racers = new HashMap<>();
    private final List<Connection> opening = new ArrayList<>();
    private final List<Miss> misses = new ArrayList<>();
    private Discovered discovered = Discovered.NONE;
    private long lastStart;
    private boolean startsNext = true;
    private boolean isOver;
    private Connection winner;
    /** A server of the URL that is not ready. It wins if no other server does. */
    private Connection fallback;

    Dial(Settings settings, Purpose purpose) {
        this(settings, purpose, () -> false);
    }

    Dial(Settings settings, Purpose purpose, BooleanSupplier isCancelled) {
        this.settings = settings;
        this.purpose = purpose;
        this.isCancelled = isCancelled;
        servers = settings.servers();
    }

    /** Returns the delay before a late attempt is repeated in parallel. */
    static long stagger(Settings settings) {
        return Math.min(settings.dialTimeout() / RACERS_MAX, STAGGER_MAX);
    }

    /** Opens a client's first connection. Retries temporary errors until the connect timeout. */
    static Connection first(Settings settings) throws InterruptedException {
        long end = System.nanoTime() + settings.connectTimeout();
        for (int round = 1;; round++) {
            Dial dial = new Dial(settings, Purpose.FIRST);
            Connection connection = dial.run(Math.max(HEAD_START, end - System.nanoTime()));
            if (connection != null) {
                return connection;
            }
            LockkeeperException permanent = dial.permanentError();
            long left = end - System.nanoTime();
            if (permanent != null || left <= 0) {
                throw permanent != null ? permanent : dial.failure().exception();
            }
            TimeUnit.NANOSECONDS.sleep(Math.min(left, Waits.backoff(round)));
        }
    }

    /** Returns the first connection that completes its handshake, or null. */
    Connection run(long timeout) throws InterruptedException {
        Target target = servers.reload();
        discovered = servers.discovered();
        lock.lock();
        try {
            waiting.addAll(servers.byPreference(
                Stream.concat(target.endpoints().stream(), discovered.endpoints().stream())
                    .distinct().map(endpoint -> new Server(endpoint, null)).toList()));
            if (purpose == Purpose.OPEN) {
                waiting.stream().filter(discovered::contains).forEach(deferred::add);
                waiting.removeAll(deferred);
            }
            race(target, timeout);
            waiting.clear();
            waiting.addAll(deferred);
            if (!deferred.isEmpty()) {
                race(target, timeout);
            }
            winner = winner == null ? fallback : winner;
            opening.remove(winner);
            return winner;
        } finally {
            finish();
            lock.unlock();
        }
    }

    /** Describes a round without a winner. */
    Failure failure() {
        return Failure.unreachable(reasons());
    }

    /**
     * Returns the error of a round without a winner if a retry cannot help, otherwise null. This
     * applies only to the first connection, so a discovered server's error is never permanent.
     */
    private LockkeeperException permanentError() {
        if (misses.stream().anyMatch(miss -> miss.error instanceof Connection.Denied)) {
            return new RefusedException(
                new Response.Refused(Response.Refused.NOT_ALLOWED, reasons(), "", null));
        }
        if (misses.isEmpty() || !misses.stream().allMatch(miss -> isPermanent(miss.error))) {
            return null;
        }
        return misses.stream().allMatch(miss -> miss.error instanceof ProtoMessage.Malformed)
            ? new ProtocolException(reasons())
            : new ConfigException("no server can be reached: " + reasons());
    }

    /** Runs attempts until one wins, all have ended, or the timeout expires. */
    private void race(Target target, long timeout) throws InterruptedException {
        long start = System.nanoTime();
        while (winner == null && !(waiting.isEmpty() && running.isEmpty())) {
            long left = timeout - (System.nanoTime() - start);
            if (left <= 0 || isCancelled.getAsBoolean()) {
                return;
            }
            changed.awaitNanos(Math.min(left, Math.min(startIfDue(target), repeatIfDue(target))));
        }
    }

    /** Starts the next attempt if it is due, and returns the time until the next check. */
    private long startIfDue(Target target) {
        if (waiting.isEmpty()) {
            return Waits.FOREVER;
        }
        long now = System.nanoTime();
        long delay = servers.hasFailed(waiting.peek()) ? HEAD_START_BEFORE_FAILED : HEAD_START;
        if (!startsNext && now - lastStart < delay) {
            return delay - (now - lastStart);
        }
        Server server = waiting.remove();
        startsNext = false;
        lastStart = now;
        running.put(server, now);
        Background.executeInternal(() -> attempt(server, target));
        return 0;
    }

    /** Repeats the late attempts, and returns the time until the next check. */
    private long repeatIfDue(Target target) {
        long next = Waits.FOREVER;
        boolean repeats = purpose == Purpose.RESUME
            || target.endpoints().size() == 1 && servers.canSwitch();
        for (Server server : running.keySet()) {
            int count = racers.getOrDefault(server, 1);
            if (repeats && server.address() != null && count < RACERS_MAX) {
                long left = count * stagger(settings) - (System.nanoTime() - running.get(server));
                if (left <= 0) {
                    racers.put(server, count + 1);
                    Background.executeInternal(() -> repeat(server, target));
                }
                next = Math.min(next, left);
            }
        }
        return next;
    }

    private void repeat(Server server, Target target) {
        try {
            connect(server, target);
        } catch (IOException | RuntimeException | Error ignored) {
            // The first attempt determines whether the address has failed.
        }
    }

    private void attempt(Server candidate, Target target) {
        Server server = candidate;
        try {
            if (server.address() == null) {
                server = resolve(candidate);
            }
            connect(server, target);
        } catch (IOException | RuntimeException | Error error) {
            Miss miss = new Miss(server, error);
            update(() -> {
                running.remove(miss.server);
                misses.add(miss);
                servers.failed(miss.server);
                startsNext = true;
            });
        }
    }

    private void connect(Server server, Target target) throws IOException {
        Connection connection = new Connection(server);
        if (!update(() -> opening.add(connection))) {
            connection.close();
            return;
        }
        connection.open(target, settings.dialTimeout());
        if (discovered.contains(server)) {
            discovered.verify(connection);
        } else if (purpose != Purpose.FIRST) {
            ClusterCheck.verify(servers, target, connection);
            if (purpose == Purpose.OPEN && discovered.canReplace(connection)) {
                update(() -> {
                    running.remove(server);
                    fallback = connection;
                    startsNext = true;
                });
                return;
            }
        }
        update(() -> winner = winner == null ? connection : winner);
    }

    /** Returns the preferred address of a host, and queues its other addresses. */
    private Server resolve(Server host) throws UnknownHostException {
        List<Server> addresses = servers.byPreference(Server.resolve(host.endpoint()));
        if (!discovered.contains(host)) {
            servers.resolved(addresses.size());
        }
        update(() -> {
            running.put(addresses.get(0), running.remove(host));
            for (int index = addresses.size() - 1; index > 0; index--) {
                waiting.addFirst(addresses.get(index));
            }
        });
        return addresses.get(0);
    }

    /** Applies a change unless the round is over. */
    private boolean update(Runnable change) {
        lock.lock();
        try {
            if (!isOver) {
                change.run();
                changed.signal();
            }
            return !isOver;
        } finally {
            lock.unlock();
        }
    }

    private void finish() {
        isOver = true;
        opening.forEach(Connection::close);
        running.forEach((server, start) -> {
            misses.add(new Miss(server, new IOException("the server did not respond")));
            if (System.nanoTime() - start >= HEAD_START) {
                servers.failed(server);
            }
        });
        if (winner != null) {
            servers.succeeded(winner.server());
        }
    }

    private String reasons() {
        return misses.stream().map(miss -> miss.server + describe(miss.error))
            .collect(Collectors.joining("; "));
    }

    private static String describe(Throwable error) {
        if (error instanceof ProtoMessage.Malformed) {
            return " does not speak the Lockkeeper protocol: " + error.getMessage();
        }
        if (error instanceof UnknownHostException) {
            return ": cannot resolve the host name: " + error.getMessage();
        }
        if (isPlaintextAnswer(error)) {
            return ": the server does not use TLS";
        }
        return (error instanceof SSLException ? ": TLS failed: " : ": ")
            + String.valueOf(error.getMessage()).replace(" [LK-CONFIG]", "");
    }

    private static boolean isPermanent(Throwable error) {
        if (error instanceof UnknownHostException) {
            return NO_SUCH_HOST.matcher(String.valueOf(error.getMessage())).find();
        }
        return error instanceof ProtoMessage.Malformed || error instanceof ConfigException
            || error.getCause() instanceof CertificateException || isPlaintextAnswer(error);
    }

    private static boolean isPlaintextAnswer(Throwable error) {
        return error instanceof SSLException
            && String.valueOf(error.getMessage()).contains("nrecognized SSL message");
    }
}
