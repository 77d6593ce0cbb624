package lockkeeper;

import java.net.InetAddress;
import java.net.UnknownHostException;
import java.util.ArrayList;
import java.util.Collections;
import java.util.List;

/**
 * One address of an endpoint.
 *
 * @param address null for a Unix socket, and for a host name that is not resolved yet
 */
record Server(Endpoint endpoint, InetAddress address) {
    /** Returns the endpoint's addresses in random order, which spreads the load. */
    static List<Server> resolve(Endpoint endpoint) throws UnknownHostException {
        if (endpoint.isUnix()) {
            return List.of(new Server(endpoint, null));
        }
        List<Server> servers = new ArrayList<>();
        for (InetAddress address : InetAddress.getAllByName(endpoint.host())) {
            servers.add(new Server(endpoint, address));
        }
        Collections.shuffle(servers);
        return servers;
    }

    /** Whether both servers are resolved, and have the same IP address and port. */
    boolean hasAddressOf(Server other) {
        return address != null && address.equals(other.address)
            && endpoint.port() == other.endpoint.port();
    }

    @Override
    public String toString() {
        boolean isLiteral = address == null || address.getHostAddress().equals(endpoint.host());
        return isLiteral ? endpoint.toString() : endpoint + " (" + address.getHostAddress() + ")";
    }
}
