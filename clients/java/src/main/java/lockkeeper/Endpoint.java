package lockkeeper;

import java.util.regex.Matcher;
import java.util.regex.Pattern;

/** A server in a URL: a host and port, or the path of a Unix socket and the port 0. */
record Endpoint(String host, int port) {
    private static final int DEFAULT_PORT = 2379;
    private static final Pattern FORM =
        Pattern.compile("(?:\\[([^\\[\\]\\s/@?#]+)]|([^\\[\\]\\s/@?#:]+))(?::([^:]*))?");

    /** Parses {@code host}, {@code host:port}, {@code [v6]} or {@code [v6]:port}. */
    static Endpoint parse(String text) {
        if (text.contains(AccessToken.PREFIX)) {
            throw Target.invalid("an access token must be followed by @ and the servers");
        }
        Matcher form = FORM.matcher(text);
        if (!form.matches()) {
            throw Target.invalid(text.isEmpty() ? "a host is missing"
                : "a server must be written as host, host:port or [IPv6 address]:port");
        }
        String host = form.group(1) != null ? form.group(1) : form.group(2);
        String digits = form.group(3);
        if (digits == null) {
            return new Endpoint(host, DEFAULT_PORT);
        }
        int port = digits.matches("[0-9]{1,5}") ? Integer.parseInt(digits) : 0;
        if (port < 1 || port > 65_535) {
            throw Target.invalid("a port must be a number from 1 to 65535");
        }
        return new Endpoint(host, port);
    }

    boolean isUnix() {
        return port == 0;
    }

    @Override
    public String toString() {
        if (isUnix()) {
            return "unix:" + host;
        }
        return (host.contains(":") ? "[" + host + "]" : host) + ":" + port;
    }
}
