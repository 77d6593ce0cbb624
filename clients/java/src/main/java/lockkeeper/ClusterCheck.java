package lockkeeper;

import java.io.IOException;
import java.io.InterruptedIOException;
import java.net.Inet6Address;
import java.net.UnknownHostException;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.TreeMap;
import java.util.concurrent.ArrayBlockingQueue;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.TimeUnit;
import java.util.function.Predicate;
import java.util.stream.Stream;

/**
 * Keeps a client on one cluster, because two clusters would each grant the same lock. An address in
 * the URL can lead to another cluster: its server was started without its peers, or the address was
 * reused. A connection that reports a cluster other than the client's therefore starts a survey.
 * With TLS, the certificates separate clusters, and only a single-node cluster starts one.
 */
final class ClusterCheck {
    private static final long PROBE_TIMEOUT = TimeUnit.SECONDS.toNanos(2);
    private static final long DNS_TIMEOUT = TimeUnit.SECONDS.toNanos(3);

    /**
     * A server's response. {@code cluster} is null if the server is silent or reports no cluster.
     * {@code isAlone} is whether it is the only member of its cluster.
     */
    private record Vote(Server server, boolean isSilent, String cluster, boolean isAlone) {
        static Vote of(Connection connection) {
            Response.Cluster status = connection.cluster();
            return new Vote(connection.server(), false, status == null ? null : status.id(),
                status != null && status.members() == 1);
        }

        static Vote silent(Server server) {
            return new Vote(server, true, null, false);
        }
    }

    private ClusterCheck() { }

    /** Like {@link #verify}, but returns whether the client may use its first connection. */
    static boolean check(Servers servers, Connection first) throws InterruptedException {
        return objection(servers, servers.target(), first) == null;
    }

    /**
     * Fails unless the connection's server belongs to the client's cluster.
     *
     * @throws ConfigException if a new client finds several clusters and no majority
     */
    static void verify(Servers servers, Target target, Connection connection) throws IOException {
        try {
            String why = objection(servers, target, connection);
            if (why != null) {
                throw new IOException(why);
            }
        } catch (InterruptedException interrupt) {
            throw new InterruptedIOException("the cluster check was interrupted");
        }
    }

    /** Returns the reason to reject a connection, or null. */
    private static String objection(Servers servers, Target target, Connection connection)
            throws InterruptedException {
        Response.Cluster status = connection.cluster();
        String reported = status == null ? null : status.id();
        if (servers.count() > 1 && status == null && !connection.isStatusDenied()) {
            return "the server has not joined a cluster yet";
        }
        if (servers.count() < 2 || hasTls(target) && (status == null || status.voters() != 1)) {
            servers.useCluster(reported);
            return null;
        }
        if (reported != null && reported.equals(servers.cluster())) {
            return null;
        }
        String chosen;
        servers.surveying.lockInterruptibly();
        try {
            chosen = survey(servers, target, Vote.of(connection));
            servers.useCluster(chosen);
        } catch (IOException refusal) {
            return refusal.getMessage();
        } finally {
            servers.surveying.unlock();
        }
        if (Objects.equals(chosen, reported)) {
            return null;
        }
        String why = reported == null ? "the server did not report its cluster"
            : "the server belongs to a different cluster (" + reported + "), which could grant the "
                + "same locks; check `lockkeeper cluster status`";
        Background.log(System.Logger.Level.WARNING, "skipping " + connection.server() + ": " + why);
        return why;
    }

    private static boolean hasTls(Target target) {
        return target.token() != null || target.tls() != null;
    }

    /**
     * Queries the other servers concurrently, and returns the cluster to use, or null if no server
     * reports one.
     *
     * <p>A new client chooses the cluster that has more than half of the URL's addresses, or else
     * the only one that responds. A client that has a cluster keeps it if any server, even a
     * discovered one, still reports it. Otherwise it chooses like a new client, so that it follows
     * a restore, except that one address among several silent ones is not enough.
     *
     * @throws IOException if a new client without TLS finds only a single-server cluster while most
     *     addresses are silent, because they may hide the real cluster. A URL with one host is
     *     exempt, because all of that host's addresses can belong to one server.
     */
    private static String survey(Servers servers, Target target, Vote first)
            throws InterruptedException, IOException {
        String known = servers.cluster();
        if (known != null && known.equals(first.cluster)) {
            return known;
        }
        List<Server> all = resolve(Stream.concat(target.endpoints().stream(),
            servers.discovered().endpoints().stream()).toList(), first.server);
        Predicate<Server> isInUrl = server -> target.endpoints().contains(server.endpoint());
        long count = all.stream().filter(isInUrl).count();
        BlockingQueue<Vote> votes = new ArrayBlockingQueue<>(all.size());
        votes.add(first);
        all.stream().skip(1).forEach(server ->
            Background.executeInternal(() -> votes.add(probe(target, server))));
        long end = System.nanoTime() + PROBE_TIMEOUT;
        Map<String, List<Server>> clusters = new TreeMap<>();
        String majority = null;
        long silent = count;
        Server alone = null;
        for (int left = all.size(); left > 0 && (known != null || majority == null); left--) {
            Vote vote = votes.poll(end - System.nanoTime(), TimeUnit.NANOSECONDS);
            if (vote == null || vote.isSilent) {
                continue;
            }
            silent -= isInUrl.test(vote.server) ? 1 : 0;
            if (vote.cluster == null) {
                continue;
            }
            if (vote.cluster.equals(known)) {
                return known;
            }
            if (isInUrl.test(vote.server)) {
                clusters.computeIfAbsent(vote.cluster, id -> new ArrayList<>()).add(vote.server);
                majority = 2L * clusters.get(vote.cluster).size() > count ? vote.cluster : majority;
                alone = vote.isAlone ? vote.server : alone;
            }
        }

        boolean isChecked = known == null && target.endpoints().size() > 1 && !hasTls(target);
        if (isChecked && clusters.size() == 1 && alone != null && 2 * silent > count) {
            throw new IOException(alone + " is a single-server cluster, and most addresses in the "
                + "URL are silent, so another cluster could grant the same locks; start the other "
                + "servers, or list only this one in the URL if it is the whole cluster");
        }
        return majority != null ? majority : withoutMajority(clusters, known);
    }

    private static String withoutMajority(Map<String, List<Server>> clusters, String known) {
        if (clusters.isEmpty()) {
            return null;
        }
        String any = clusters.keySet().iterator().next();
        if (clusters.size() == 1 && (known == null || clusters.get(any).size() > 1)) {
            return any;
        }
        if (known != null) {
            return known;
        }
        throw new ConfigException("the servers in this URL belong to different clusters, which "
            + "could each grant the same lock: " + clusters + ". List only one cluster in the URL, "
            + "or add the other servers to it with `lockkeeper cluster add`");
    }

    /**
     * Resolves endpoints concurrently to distinct servers, beginning with {@code first}. A name
     * that fails to resolve counts as one server.
     */
    private static List<Server> resolve(List<Endpoint> endpoints, Server first)
            throws InterruptedException {
        long end = System.nanoTime() + DNS_TIMEOUT;
        List<CompletableFuture<List<Server>>> lookups = endpoints.stream().map(endpoint ->
            CompletableFuture.supplyAsync(() -> addresses(endpoint, first),
                Background::executeInternal)).toList();
        List<Server> all = new ArrayList<>(List.of(first));
        for (int index = 0; index < endpoints.size(); index++) {
            List<Server> found = Waits.get(lookups.get(index), end - System.nanoTime());
            Server unresolved = new Server(endpoints.get(index), null);
            for (Server server : Objects.requireNonNullElse(found, List.of(unresolved))) {
                if (all.stream().noneMatch(server::hasAddressOf)) {
                    all.add(server);
                }
            }
        }
        return all;
    }

    /** Prefers the address family of {@code first}, so that no server is counted twice. */
    private static List<Server> addresses(Endpoint endpoint, Server first) {
        try {
            List<Server> all = Server.resolve(endpoint);
            boolean isIpv6 = first.address() instanceof Inet6Address;
            List<Server> sameFamily = all.stream()
                .filter(server -> server.address() instanceof Inet6Address == isIpv6).toList();
            return sameFamily.isEmpty() ? all : sameFamily;
        } catch (UnknownHostException unresolved) {
            return null;
        }
    }

    private static Vote probe(Target target, Server server) {
        if (server.address() == null) {
            return Vote.silent(server);
        }
        try {
            Connection connection = new Connection(server);
            connection.open(target, PROBE_TIMEOUT);
            connection.close();
            return Vote.of(connection);
        } catch (IOException | ConfigException unreachable) {
            return Vote.silent(server);
        }
    }
}
