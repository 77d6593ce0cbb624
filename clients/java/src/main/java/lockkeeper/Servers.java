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

    /** Held during a survey, so that concurrent connections share its result. */
    final ReentrantLock surveying = new ReentrantLock();
    private final ReentrantLock lock = new ReentrantLock();
    private final Supplier<Target> source;
    /** The time of the latest failure of each server, and of each unresolved endpoint. */
    private final Map<Server, Long> failures = new HashMap<>();
    private final AtomicInteger count = new AtomicInteger();
    private volatile Target target;
    private volatile String cluster;
    private volatile Discovered discovered = Discovered.NONE;

    Servers(Supplier<Target> source) {
        this.source = source;
        target = source.get();
        count.set(target.endpoints().size());
    }

    /** Reads the URL file and the token file again, or restarts a dead gateway. Logs a failure. */
    Target reload() {
        try {
            replaceTarget(source.get());
        } catch (ConfigException error) {
            Background.log(System.Logger.Level.WARNING,
                "using the previous connection settings: " + error.getMessage());
        }
        return target();
    }

    Target target() {
        return target;
    }

    /** Replaces the discovered servers with a list from a connection to {@code origin}. */
    void learn(Target origin, Response.ServerList list) {
        lock.lock();
        try {
            if (origin.discovers() && isCurrent(origin)) {
                cluster = list.cluster();
                discovered = Discovered.of(list, target().endpoints());
            }
        } finally {
            lock.unlock();
        }
    }

    Discovered discovered() {
        return discovered;
    }

    /** Returns the ID of the cluster that the client uses, or null if it is unknown. */
    String cluster() {
        return cluster;
    }

    /** Records the client's cluster, and discards the list of any other. Ignores null. */
    void useCluster(String id) {
        lock.lock();
        try {
            if (id != null) {
                cluster = id;
                discovered = id.equals(discovered.cluster()) ? discovered : Discovered.NONE;
            }
        } finally {
            lock.unlock();
        }
    }

    /** Returns the number of servers that have been resolved or discovered so far. */
    int count() {
        return count.get() + discovered.endpoints().size();
    }

    /** Whether a new connection could reach another server, for example through a load balancer. */
    boolean canSwitch() {
        return !target.endpoints().get(0).isUnix();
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

    /** A changed URL file may name another cluster, so a change discards the discovered servers. */
    private void replaceTarget(Target next) {
        lock.lock();
        try {
            if (!isCurrent(next)) {
                discovered = Discovered.NONE;
            }
            target = next;
        } finally {
            lock.unlock();
        }
    }

    /** Whether {@code other} has the servers and the discovery setting of the current URL. */
    private boolean isCurrent(Target other) {
        return other.discovers() == target.discovers()
            && other.endpoints().equals(target().endpoints());
    }
}
