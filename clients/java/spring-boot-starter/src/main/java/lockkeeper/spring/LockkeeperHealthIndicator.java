package lockkeeper.spring;

import java.time.Duration;
import lockkeeper.Lockkeeper;
import lockkeeper.LockkeeperException;
import org.springframework.boot.health.contributor.Health;
import org.springframework.boot.health.contributor.HealthIndicator;

/** Reports whether the cluster can serve the client. */
record LockkeeperHealthIndicator(Lockkeeper client) implements HealthIndicator {
    private static final Duration TIMEOUT = Duration.ofSeconds(3);

    @Override
    public Health health() {
        Health.Builder health = Health.up();
        try {
            client.ping(TIMEOUT);
        } catch (LockkeeperException error) {
            health.down(error);
        } catch (InterruptedException interrupt) {
            Thread.currentThread().interrupt();
            health.unknown();
        }
        return health.withDetail("session", client.state()).build();
    }
}
