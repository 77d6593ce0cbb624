package lockkeeper;

import java.io.IOException;
import java.io.InterruptedIOException;
import java.net.UnknownHostException;
import java.util.ArrayList;
import java.util.Collections;
import java.util.Comparator;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.TreeMap;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.TimeUnit;
import java.util.function.Function;
import java.util.stream.Stream;

/**
 * Verifies that the servers in a URL belong to one cluster. A server that was started without its
 * peers forms a cluster of its own, and both clusters would grant the same lock.
 */
final class ClusterCheck {
    private static final long PROBE_TIMEOUT = TimeUnit.SECONDS.toNanos(2);
    private static final long DNS_TIMEOUT = TimeUnit.SECONDS.toNanos(3);

    /** A server and its cluster ID, which is null if the server did not report one. */
    private record Member(Server server, String cluster) { }

    private ClusterCheck() { }

    /**
     * If the first server is a single voter, queries the others. If the clusters differ, restricts
     * the client to the cluster that has more than half of the servers, or fails.
     *
     * @return whether {@code first} belongs to the cluster that the client uses
     */
    static boolean check(Servers servers, Connection first) throws InterruptedException {
        Response.Cluster own = first.cluster();
        servers.useCluster(own);
        if (servers.count() > 1 && first.isUnjoined()) {
            return false;
        }
        if (servers.count() < 2 || own == null || own.voters() != 1) {
            return true;
        }
        List<Member> members =
            survey(servers.target(), Discovered.NONE, new Member(first.server(), own.id()));
        Map<String, List<Server>> clusters = new TreeMap<>();
        members.stream().filter(member -> member.cluster != null).forEach(member ->
            clusters.computeIfAbsent(member.cluster, id -> new ArrayList<>()).add(member.server));
        if (clusters.size() == 1) {
            return true;
        }
        String largest = Collections.max(clusters.keySet(),
            Comparator.comparingInt(id -> clusters.get(id).size()));
        List<Endpoint> kept = clusters.get(largest).stream().map(Server::endpoint).toList();
        // A host name with addresses in several clusters cannot be kept.
        boolean isAmbiguous = members.stream().anyMatch(member -> member.cluster != null
            && !member.cluster.equals(largest) && kept.contains(member.server.endpoint()));
        if (isAmbiguous || 2 * kept.size() <= members.size()) {
            throw new ConfigException("the servers in this URL belong to different clusters, "
                + "which could each grant the same lock: " + clusters + ". Keep one cluster, and "
                + "add the other servers to it with `lockkeeper cluster add`");
        }
        Background.log(System.Logger.Level.WARNING,
            "the servers in the URL belong to different clusters; using only " + kept);
        servers.restrictTo(kept);
        servers.useCluster(largest.equals(own.id()) ? own : null);
        return largest.equals(own.id());
    }

    /**
     * Verifies the server of a later connection. A server of an unfamiliar cluster is accepted if
     * that cluster has more than half of the servers. It is also accepted if no other cluster
     * responds, unless a single voter would replace a cluster of several.
     */
    static void recheck(Servers servers, Target target, Connection connection) throws IOException {
        if (servers.count() > 1 && connection.isUnjoined()) {
            throw new IOException("the server has not joined a cluster yet");
        }
        if (connection.isStatusDenied()) {
            // This server grants the client no lock, so its cluster does not matter.
            return;
        }
        Response.Cluster known = servers.cluster();
        Response.Cluster own = connection.cluster();
        String id = own == null ? null : own.id();
        boolean isSingle = own != null && own.voters() == 1;
        if (servers.count() > 1 && (known == null ? isSingle : !known.id().equals(id))) {
            // If the URL now reaches another cluster of several voters, the client follows the URL.
            Discovered discovered = isSingle ? servers.discovered() : Discovered.NONE;
            List<Member> members;
            try {
                members = survey(target, discovered, new Member(connection.server(), id));
            } catch (InterruptedException interrupt) {
                throw new InterruptedIOException("the cluster check was interrupted");
            }
            List<String> ids = members.stream().map(Member::cluster).filter(Objects::nonNull)
                .toList();
            int votes = Collections.frequency(ids, id);
            boolean isSuspect = votes < ids.size()
                || known != null && known.voters() > 1 && (own == null || isSingle);
            if (isSuspect && 2 * votes <= members.size()) {
                throw new IOException(own == null ? "the server has not joined the cluster"
                    : "the server belongs to a different cluster (" + id + "), which could grant "
                        + "the same locks; check `lockkeeper cluster status`");
            }
        }
        if (own != null) {
            servers.useCluster(own);
        }
    }

    /**
     * Queries all servers except {@code first}. A discovered server counts only if it responds for
     * the cluster that listed it, because that cluster may have been replaced on purpose.
     */
    private static List<Member> survey(Target target, Discovered discovered, Member first)
            throws InterruptedException {
        List<Endpoint> endpoints = Stream.concat(target.endpoints().stream(),
            discovered.endpoints().stream()).distinct().toList();
        List<Server> resolved = inParallel(endpoints, ClusterCheck::resolve,
            endpoint -> List.of(new Server(endpoint, null)), DNS_TIMEOUT)
            .stream().flatMap(List::stream).toList();
        List<Server> inUrl = resolved.stream()
            .filter(server -> target.endpoints().contains(server.endpoint())).toList();
        List<Server> others = resolved.stream().filter(server -> !server.equals(first.server)
            && (inUrl.contains(server) || inUrl.stream().noneMatch(server::hasAddressOf))).toList();
        List<Member> members = inParallel(others, server -> probe(target, server),
            server -> new Member(server, null), 2 * PROBE_TIMEOUT);
        members.removeIf(member ->
            !inUrl.contains(member.server) && !discovered.cluster().equals(member.cluster));
        members.add(first);
        return members;
    }

    private static <A, B> List<B> inParallel(List<A> inputs, Function<A, B> task,
            Function<A, B> fallback, long timeout) throws InterruptedException {
        long start = System.nanoTime();
        List<CompletableFuture<B>> futures = inputs.stream().map(input -> CompletableFuture
            .supplyAsync(() -> task.apply(input), Background::executeInternal)).toList();
        List<B> results = new ArrayList<>();
        for (int index = 0; index < inputs.size(); index++) {
            B result = Waits.get(futures.get(index), timeout - (System.nanoTime() - start));
            results.add(result != null ? result : fallback.apply(inputs.get(index)));
        }
        return results;
    }

    private static List<Server> resolve(Endpoint endpoint) {
        try {
            return Server.resolve(endpoint);
        } catch (UnknownHostException unresolved) {
            return null;
        }
    }

    private static Member probe(Target target, Server server) {
        if (server.address() == null) {
            return null;
        }
        try {
            Connection connection = new Connection(server);
            connection.open(target, PROBE_TIMEOUT);
            connection.close();
            Response.Cluster cluster = connection.cluster();
            return cluster == null ? null : new Member(server, cluster.id());
        } catch (IOException | ConfigException unreachable) {
            return null;
        }
    }
}
