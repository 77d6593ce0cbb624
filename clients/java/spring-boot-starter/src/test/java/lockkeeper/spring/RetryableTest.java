package lockkeeper.spring;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;

import java.util.Collections;
import java.util.List;
import java.util.Set;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicInteger;
import lockkeeper.OnceRecord;
import lockkeeper.WorkInterruptedException;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.CsvSource;
import org.springframework.resilience.annotation.EnableResilientMethods;
import org.springframework.resilience.annotation.Retryable;
import org.springframework.scheduling.annotation.Scheduled;
import org.springframework.transaction.annotation.Transactional;

class RetryableTest extends BatchApplications {
    @EnableResilientMethods
    static class Job {
        private final Events events;

        Job(Events events) {
            this.events = events;
        }

        @Scheduled(cron = "${cron}", zone = "UTC")
        @RunOnce("nightly")
        @Retryable(maxRetries = 1, delay = 1)
        @Transactional
        public void run() {
            work(events, "run");
        }

        @WithLock("account")
        @Retryable(maxRetries = 1, delay = 1)
        public void update() {
            work(events, "token " + CurrentLock.token());
        }
    }

    @EnableResilientMethods
    static class Retrying extends Nightly {
        @Override
        @Scheduled(cron = "${cron}", zone = "UTC")
        @RunOnce(value = "nightly", jobs = "assign")
        @Retryable(maxRetries = 1, delay = 1)
        public void run() {
            super.run();
            site.onItem.accept(0);
        }
    }

    @EnableResilientMethods
    static class RetryingToResume extends Nightly {
        @Override
        @Scheduled(cron = "${cron}", zone = "UTC")
        @RunOnce(value = "nightly", jobs = "assign", takeOver = true, onTakeover = Takeover.RESUME)
        @Retryable(maxRetries = 1, delay = 1)
        public void run() {
            super.run();
            site.onItem.accept(0);
        }
    }

    @ParameterizedTest
    @CsvSource({"false, timestamp, true", "true, fixed, true", "true, timestamp, false"})
    void aRetryTreatsBatchJobsAsATakeoverDoes(boolean resumes, String style, boolean completes)
            throws Exception {
        Site site = resumes ? site(RetryingToResume.class, false, "simple", style)
            : site(Retrying.class, false, "shrinking", style);
        // The fifth item fails the job, and the next call fails the method's first try.
        AtomicInteger calls = new AtomicInteger();
        site.onItem =
            item -> Integer.parseInt(Set.of(5, 6).contains(calls.incrementAndGet()) ? "x" : "1");
        if (completes) {
            site.method.run();
            assertDoneOnce(1);
        } else {
            assertFails(site, "CurrentLock.scheduledAt()");
            assertEquals(List.of("FAILED"), statuses());
        }
    }

    @Test
    void eachRetryHasItsOwnTransactionInsideOneRun() throws Exception {
        events.work = () -> Integer.parseInt(events.all.size() == 1 ? "x" : "1");
        start(List.of(Job.class), cron).getBean(Job.class).run();
        assertEquals(List.of("run", "rollback", "run", "commit, held: true"), events.all);
        assertEquals(OnceRecord.State.COMPLETED, state("nightly"));
    }

    @Test
    void theCallerReceivesTheLastError() {
        Job job = start(List.of(Job.class), cron).getBean(Job.class);
        events.work = () -> Integer.parseInt("x");
        assertThrows(NumberFormatException.class, job::update);
        assertEquals(2, Set.copyOf(events.all).size());
        assertThrows(NumberFormatException.class, job::run);
    }

    @Test
    void noRetryStartsAfterALoss() {
        events.work = () -> {
            server.loseLock("nightly");
            return new CountDownLatch(1).await(1, TimeUnit.DAYS);
        };
        assertThrows(WorkInterruptedException.class,
            start(List.of(Job.class), cron).getBean(Job.class)::run);
        assertEquals(1, Collections.frequency(events.all, "run"));
    }
}
