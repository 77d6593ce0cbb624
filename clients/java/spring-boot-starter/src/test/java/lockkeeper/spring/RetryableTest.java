package lockkeeper.spring;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;

import java.util.Collections;
import java.util.List;
import java.util.Set;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.TimeUnit;
import lockkeeper.OnceRecord;
import lockkeeper.WorkInterruptedException;
import org.junit.jupiter.api.Test;
import org.springframework.resilience.annotation.EnableResilientMethods;
import org.springframework.resilience.annotation.Retryable;
import org.springframework.scheduling.annotation.Scheduled;
import org.springframework.transaction.annotation.Transactional;

class RetryableTest extends Applications {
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
