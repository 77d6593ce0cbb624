package lockkeeper;

import java.util.Comparator;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.concurrent.locks.ReentrantLock;
import java.util.function.Supplier;

/** A client's servers and credentials, and its record of recent connection failures. */
final class Servers {
    private static final long FAILURE_AGE_MAX = TimeUnit.SECONDS.toNanos(30);

    private final ReentrantLock lock = new ReentrantLock();
    private final Supplier<Target> source;
    /** The time of the latest failure of each server, and of each unresolved endpoint. */
    private final Map<Server, Long> failures = new HashMap<>();
    private final AtomicInteger count = new AtomicInteger();
    private volatile Target target;
    private volatile List<Endpoint> restriction;
    private volatile Response.Cluster cluster;

    Servers(Supplier<Target> source) {
        this.source = source;
        target = source.get();
        count.set(target.endpoints().size());
    }

    /** Reads the URL file and the token file again, if any. Invalid contents are ignored. */
    Target reload() {
        try {
            target = source.get();
        } catch (ConfigException error) {
            Background.log(System.Logger.Level.WARNING,
                "using the previous URL and access token: " + error.getMessage());
        }
        return target();
    }

    Target target() {
        Target all = target;
        return restriction == null ? all : new Target(restriction, all.token(), all.tls());
    }

    void restrictTo(List<Endpoint> endpoints) {
        restriction = endpoints;
        count.set(endpoints.size());
    }

    /** Returns the cluster that the client uses, or null if it is unknown. */
    Response.Cluster cluster() {
        return cluster;
    }

    void useCluster(Response.Cluster status) {
        cluster = status;
    }

    /** Returns the number of servers, according to the host names resolved so far. */
    int count() {
        return count.get();
    }

    void resolved(int addresses) {
        count.accumulateAndGet(addresses + target().endpoints().size() - 1, Math::max);
    }

    void failed(Server server) {
        lock.lock();
        try {
            long now = System.nanoTime();
            failures.put(server, now);
            failures.put(new Server(server.endpoint(), null), now);
        } finally {
            lock.unlock();
        }
    }

    void succeeded(Server server) {
        lock.lock();
        try {
            failures.remove(server);
            failures.remove(new Server(server.endpoint(), null));
        } finally {
            lock.unlock();
        }
    }

    boolean hasFailed(Server server) {
        lock.lock();
        try {
            return failures.containsKey(server);
        } finally {
            lock.unlock();
        }
    }

    /** Moves servers that failed recently to the end, with the latest failure last. */
    List<Server> byPreference(List<Server> servers) {
        lock.lock();
        try {
            long now = System.nanoTime();
            failures.values().removeIf(at -> now - at > FAILURE_AGE_MAX);
            return servers.stream().sorted(Comparator.comparingLong(server ->
                failures.containsKey(server) ? failures.get(server) - now : Long.MIN_VALUE))
                .toList();
        } finally {
            lock.unlock();
        }
    }
}
