package minimal;

import lockkeeper.spring.CurrentLock;
import lockkeeper.spring.RunOnce;
import lockkeeper.spring.WithLock;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.SpringBootApplication;
import org.springframework.scheduling.annotation.EnableScheduling;
import org.springframework.scheduling.annotation.Scheduled;

/** Uses both annotations without any of the starter's optional dependencies. */
@SpringBootApplication
@EnableScheduling
class Minimal {
    public static void main(String[] arguments) {
        SpringApplication.run(Minimal.class, arguments).getBean(Minimal.class).locked();
    }

    @WithLock("lock")
    public void locked() {
        System.out.println("locked " + CurrentLock.token());
    }

    @Scheduled(fixedRate = 3_600_000)
    @RunOnce("job")
    public void job() { }
}
