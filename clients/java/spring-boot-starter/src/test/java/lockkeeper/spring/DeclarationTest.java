package lockkeeper.spring;

import java.util.List;
import java.util.stream.Stream;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.Arguments;
import org.junit.jupiter.params.provider.MethodSource;
import org.springframework.batch.core.job.Job;
import org.springframework.batch.core.job.SimpleJob;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Lazy;
import org.springframework.scheduling.annotation.Scheduled;
import reactor.core.publisher.Mono;

/** A missing declaration fails at startup, and the error has the line to add. */
class DeclarationTest extends BatchApplications {
    static class Jobs {
        @Bean
        Job assignJob() {
            return new SimpleJob("assign") {
                @Override
                public void afterPropertiesSet() { }
            };
        }
    }

    static class Unlisted {
        @Scheduled(cron = "-")
        @RunOnce("a")
        public void run() { }
    }

    @Lazy
    static class Late {
        @Scheduled(cron = "-")
        @RunOnce("b")
        public void run() { }
    }

    static class WithoutJobs {
        @Scheduled(cron = "-")
        @RunOnce(value = "a", takeOver = true, jobs = {})
        public void run() { }
    }

    static class Undecided {
        @Scheduled(cron = "-")
        @RunOnce(value = "a", takeOver = true, jobs = "assign")
        public void run() { }
    }

    static class Misspelled {
        @Scheduled(cron = "-")
        @RunOnce(value = "a", jobs = "asign", jobsAreOptional = true)
        public void run() { }
    }

    static class Listing {
        @Scheduled(cron = "-")
        @RunOnce(value = "a", jobs = "${job:assign}")
        public void run() { }
    }

    static class Reactive {
        @Scheduled(cron = "-")
        @RunOnce("a")
        public Mono<Void> run() {
            return Mono.empty();
        }
    }

    static Stream<Arguments> mistakes() {
        return Stream.of(Arguments.of(Unlisted.class, "Add jobs = \"assign\""),
            Arguments.of(Undecided.class, "WHERE NOT done"),
            Arguments.of(Misspelled.class, "must be one of the Job beans [assign]"),
            Arguments.of(Listing.class, "Use jobs = \"assign\""),
            Arguments.of(Reactive.class, "Call block()"));
    }

    @ParameterizedTest
    @MethodSource("mistakes")
    void aMistakeFailsAtStartup(Class<?> bean, String remedy) {
        assertStartFails(remedy, List.of(Site.class, Jobs.class, bean), "url=" + url, "async=false",
            "job=assignJob");
    }

    @Test
    void aLazyBeanIsCheckedWhenItIsCreated() {
        var context =
            start(List.of(Site.class, WithoutJobs.class, Late.class), "url=" + url, "async=false");
        assertMessage("must list", () -> context.getBean(Late.class));
    }

    @Test
    void listedJobsNeedARepository() {
        assertStartFails("no JobRepository", List.of(Listing.class));
    }
}
