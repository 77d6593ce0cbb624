package lockkeeper.spring;

import java.nio.file.Path;
import java.time.Duration;
import java.util.Map;
import java.util.Optional;
import lockkeeper.Lockkeeper;
import org.springframework.boot.context.properties.ConfigurationProperties;
import org.springframework.util.StringUtils;

/**
 * The {@code lockkeeper.*} properties. All but the URL are optional. See
 * {@link Lockkeeper.Builder} for their meanings.
 */
@ConfigurationProperties("lockkeeper")
public record LockkeeperProperties(String url, Duration ttl, Duration connectTimeout,
        Path accessTokenFile, Path tls, String purpose, Map<String, String> labels) {
    Lockkeeper.Builder builder() {
        if (!StringUtils.hasText(url)) {
            throw new IllegalStateException("set the property lockkeeper.url, or LOCKKEEPER_URL");
        }
        Lockkeeper.Builder builder = Lockkeeper.builder().url(url.strip());
        Optional.ofNullable(ttl).ifPresent(builder::ttl);
        Optional.ofNullable(connectTimeout).ifPresent(builder::connectTimeout);
        Optional.ofNullable(accessTokenFile).ifPresent(builder::accessTokenFile);
        Optional.ofNullable(tls).ifPresent(builder::tls);
        Optional.ofNullable(purpose).ifPresent(builder::purpose);
        Optional.ofNullable(labels).ifPresent(all -> all.forEach(builder::label));
        return builder;
    }

    /** Omits the URL, which can contain an access token. */
    @Override
    public String toString() {
        return "LockkeeperProperties";
    }
}
