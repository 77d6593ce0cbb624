package lockkeeper;

import java.nio.file.Files;
import java.nio.file.InvalidPathException;
import java.nio.file.Path;
import java.util.List;
import java.util.regex.Matcher;
import java.util.regex.Pattern;
import java.util.stream.Stream;

/**
 * A parsed URL. Errors do not quote the URL, which may contain a secret.
 *
 * @param token the access token, or null
 * @param tls the PEM file or directory, or null
 * @param discovers whether the client may use servers that the cluster lists and the URL does not
 */
record Target(List<Endpoint> endpoints, AccessToken token, Path tls, boolean discovers) {
    static final int ENDPOINTS_MAX = 64;

    private static final String SCHEME = "lockkeeper://";
    private static final Pattern HOME = Pattern.compile("(?:~|\\$HOME|\\$\\{HOME})/(.*)");
    private static final Pattern ASSIGNMENT =
        Pattern.compile("^(?:export\\s+)?(?:LOCKKEEPER_URL=)?[\"']*|[\"']+$");

    Target {
        if (token != null && tls != null) {
            throw new ConfigException("use either an access token or TLS files, not both");
        }
    }

    /** Returns the URL in a {@code file:} URL's file, and any other URL itself. */
    static String resolve(String text) {
        String url = text.strip();
        return url.startsWith("file:") ? read(path(withoutSlashes(url.substring("file:".length()))))
            : url;
    }

    /** Parses a URL that needs no {@link Gateway}. */
    static Target parse(String text) {
        String url = resolve(text);
        if (Gateway.serves(url)) {
            throw new ConfigException("a client cannot change to another backend; restart it");
        }
        if (url.startsWith("unix:")) {
            Path path = path(withoutSlashes(url.substring("unix:".length())));
            if (!path.isAbsolute()) {
                throw invalid("the path of the socket must be absolute");
            }
            return new Target(List.of(new Endpoint(path.toString(), 0)), null, null, false);
        }
        if (url.startsWith(SCHEME)) {
            return parseServers(url.substring(SCHEME.length()));
        }
        Matcher scheme = Pattern.compile("([a-zA-Z+]{1,20})://|(embedded):").matcher(url);
        if (scheme.lookingAt()) {
            throw invalid("the Java client does not support the scheme \""
                + scheme.group(scheme.group(1) == null ? 2 : 1) + "\"");
        }
        throw invalid(url.isEmpty() ? "the URL is empty" : "the URL has no scheme");
    }

    static ConfigException invalid(String why) {
        return new ConfigException("invalid URL: " + why + "; use lockkeeper://host:port"
            + "[,host:port...], etcd://, zookeeper://, consul://, unix:/path/to/socket or "
            + "file:/path/to/a/url");
    }

    private static Target parseServers(String rest) {
        String[] parts = rest.split("\\?", 2);
        int at = parts[0].lastIndexOf('@');
        AccessToken token = at < 0 ? null : new AccessToken(parts[0].substring(0, at));
        String list = parts[0].substring(at + 1).replaceFirst("/$", "");
        List<Endpoint> endpoints = Stream.of(list.split(",", -1)).map(Endpoint::parse).toList();
        if (endpoints.size() > ENDPOINTS_MAX) {
            throw invalid("the URL lists more than " + ENDPOINTS_MAX + " servers");
        }
        return withOptions(endpoints, token, parts.length == 2 ? parts[1] : "");
    }

    private static Target withOptions(List<Endpoint> endpoints, AccessToken token, String query) {
        Path tls = null;
        boolean discovers = true;
        for (String option : query.split("&")) {
            if (option.startsWith("tls=")) {
                tls = path(option.substring("tls=".length()));
            } else if (option.equals("discover=true") || option.equals("discover=false")) {
                discovers = option.equals("discover=true");
            } else if (option.startsWith("discover=")) {
                throw invalid("discover= must be true or false");
            } else if (!option.isEmpty()) {
                throw invalid("the only options are tls=PATH and discover=false");
            }
        }
        return new Target(endpoints, token, tls, discovers);
    }

    private static String read(Path file) {
        if (file.startsWith("/proc") && !Files.isReadable(file)) {
            throw new ConfigException("only the running command of `lockkeeper lock` or `once` can "
                + "read " + file + "; set LOCKKEEPER_URL to the file's contents");
        }
        String url = ASSIGNMENT.matcher(TextFile.onlyLine(file, "the URL")).replaceAll("").strip();
        if (url.startsWith("file:")) {
            throw invalid(file + " contains another file: URL");
        }
        if (!url.contains(":")) {
            throw invalid("there is no URL in " + file);
        }
        return url;
    }

    private static String withoutSlashes(String path) {
        return path.startsWith("//") ? path.substring(2) : path;
    }

    private static Path path(String text) {
        if (text.isEmpty()) {
            throw invalid("a path is missing");
        }
        try {
            // No shell has expanded a path inside a URL.
            Matcher home = HOME.matcher(text);
            return home.matches() && !Files.exists(Path.of(text))
                ? Path.of(System.getProperty("user.home"), home.group(1))
                : Path.of(text);
        } catch (InvalidPathException error) {
            throw invalid("a path is invalid: " + error.getReason());
        }
    }
}
