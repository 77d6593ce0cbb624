package lockkeeper;

import java.io.IOException;
import java.util.ArrayList;
import java.util.List;

/**
 * Servers that are not in the URL, but that a server has listed as members of its cluster. A listed
 * address can be wrong, or be reused by another cluster, so every connection to one is verified.
 *
 * @param cluster the ID of the cluster that listed the servers
 */
record Discovered(String cluster, List<Endpoint> endpoints) {
    static final Discovered NONE = new Discovered("", List.of());

    /** Returns the valid addresses of {@code list} that are not in {@code url}. */
    static Discovered of(Response.ServerList list, List<Endpoint> url) {
        List<Endpoint> listed = new ArrayList<>();
        for (String address : list.addresses()) {
            try {
                listed.add(Endpoint.parse(address));
            } catch (ConfigException invalid) {
                Background.log(System.Logger.Level.DEBUG, "ignoring an invalid listed address");
            }
        }
        return new Discovered(list.cluster(), listed.stream().distinct()
            .filter(endpoint -> !url.contains(endpoint)).limit(Target.ENDPOINTS_MAX).toList());
    }

    boolean contains(Server server) {
        return endpoints.contains(server.endpoint());
    }

    /** Whether a discovered server may serve a new session better than this server of the URL. */
    boolean canReplace(Connection connection) {
        Response.Cluster status = connection.cluster();
        return !endpoints.isEmpty()
            && (status == null || status.id().equals(cluster) && !status.isReady());
    }

    /** Fails unless the connection's server belongs to the cluster that listed it. */
    void verify(Connection connection) throws IOException {
        if (connection.cluster() == null) {
            throw new IOException("the server did not report its cluster");
        }
        if (!connection.cluster().id().equals(cluster)) {
            throw new IOException("the server does not belong to this client's cluster");
        }
    }
}
