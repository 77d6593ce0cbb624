package trucks;

import java.time.Duration;
import lockkeeper.Lockkeeper;
import org.springframework.beans.factory.annotation.Value;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.SpringBootApplication;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.DependsOn;

/** Assigns the day's trucks and exits. The scheduler of every site starts it at 03:00. */
@SpringBootApplication
public class TrucksApplication {
    /** Exits with a non-zero code unless some site has completed the day's run. */
    public static void main(String[] args) {
        System.exit(SpringApplication.exit(SpringApplication.run(TrucksApplication.class, args)));
    }

    /**
     * Spring closes the client on shutdown, which gives a running job one TTL to finish. The
     * dependency keeps the database pool open during that time.
     */
    @Bean
    @DependsOn("dataSource")
    Lockkeeper lockkeeper(@Value("${lockkeeper.url}") String url,
            @Value("${lockkeeper.ttl}") Duration ttl) throws InterruptedException {
        return Lockkeeper.builder().url(url).ttl(ttl).connect();
    }
}
