package bench;

import lockkeeper.spring.WithLock;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.EnableAutoConfiguration;

/** The operations of {@code @WithLock}. */
final class SpringClient implements Client {
    private final Service service;

    /** The application's only bean. */
    @EnableAutoConfiguration
    public static class Service {
        /** Does nothing under a lock. */
        @WithLock("#{#name}")
        public void hold(String name) { }
    }

    SpringClient(String url) {
        service = SpringApplication
            .run(Service.class, "--lockkeeper.url=" + url, "--spring.main.banner-mode=off")
            .getBean(Service.class);
    }

    @Override
    public Operation prepare(Request request, int worker) {
        String name = request.feature().equals("locks") ? request.name(worker) : request.prefix();
        return () -> service.hold(name);
    }
}
