package trucks;

import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.SpringBootApplication;
import org.springframework.scheduling.annotation.EnableScheduling;

/** The service that every site runs. */
@SpringBootApplication
@EnableScheduling
public class TrucksApplication {
    /** Starts the service. */
    public static void main(String[] args) {
        SpringApplication.run(TrucksApplication.class, args);
    }
}
