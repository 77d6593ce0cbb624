package lockkeeper.spring;

import java.time.Duration;
import lockkeeper.Lockkeeper;
import org.springframework.boot.actuate.health.AbstractHealthIndicator;
import org.springframework.boot.actuate.health.Health;

/** Reports whether the cluster can serve the client. */
final class Boot3Health extends AbstractHealthIndicator {
    private final Lockkeeper client;

    Boot3Health(Lockkeeper client) {
        this.client = client;
    }

    @Override
    protected void doHealthCheck(Health.Builder health) throws InterruptedException {
        health.up().withDetail("session", client.state());
        client.ping(Duration.ofSeconds(3));
    }
}
