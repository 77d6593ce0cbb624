package lockkeeper.spring;

import java.time.Duration;
import java.time.Instant;
import java.util.concurrent.Future;
import lockkeeper.LockkeeperException;
import lockkeeper.OnceKey;
import lockkeeper.OnceRecord;
import lockkeeper.OnceRequest;
import lockkeeper.RefusedException;
import lockkeeper.spring.support.Backoff;
import org.apache.commons.logging.Log;
import org.apache.commons.logging.LogFactory;
import org.springframework.scheduling.support.TaskUtils;

/**
 * Registers a new job, or stands by for a run that began before this instance. It has its own
 * thread, so that neither an outage nor the wait delays the application or its scheduler.
 */
record JobStartup(ScheduledJob job, Instance instance, Runnable task, Tick first,
        Future<?> schedule) implements Runnable {
    private static final Log LOG = LogFactory.getLog(RunOnce.class);
    /** How long after an interruption a new instance still resumes the run. */
    static final Duration RESUME_WINDOW = Duration.ofMinutes(10);
    private static final Duration REFUSAL_PAUSE = Duration.ofSeconds(10);

    @Override
    public void run() {
        try {
            Backoff backoff = new Backoff(null);
            boolean isReported = false;
            while (!schedule.isCancelled()) {
                try {
                    if (tryJoin()) {
                        return;
                    }
                    backoff.pause();
                } catch (RefusedException refused) {
                    // An operator can add the missing permission or path without a restart.
                    if (!isReported) {
                        LOG.error("Could not register or resume " + job.name()
                            + "; retrying every " + REFUSAL_PAUSE.toSeconds() + " s", refused);
                    }
                    isReported = true;
                    Thread.sleep(REFUSAL_PAUSE.toMillis());
                }
            }
        } catch (InterruptedException | RuntimeException error) {
            if (!instance.isClosing()) {
                LOG.error("Could not register or resume " + job.name(), error);
            }
        }
    }

    private boolean tryJoin() throws InterruptedException {
        OnceRequest request = instance.client().once(job.name()).timeout(Duration.ZERO);
        OnceRecord record;
        try {
            record = request.key().record().orElse(null);
            if (record == null) {
                register(request);
                return false;
            }
            instance.checkOwner(job.name(), record.result());
            if (!job.takesOver() || record.time().equals(instance.ownTimes.get(job.name()))
                    || !isResumable(request.key(), record)) {
                return true;
            }
        } catch (LockkeeperException error) {
            if (!error.isRetryable()) {
                throw error;
            }
            LOG.debug("Cannot register or resume " + job.name() + " yet: " + error.getMessage());
            return false;
        }
        LOG.info("Standing by for the run of " + job.name() + " for " + record.time());
        new Tick(Tick.Kind.STANDBY, record.time())
            .run(TaskUtils.decorateTaskWithErrorHandler(task, null, true));
        return true;
    }

    private void register(OnceRequest request) throws InterruptedException {
        Backoff backoff = new Backoff(job.timeout());
        while (true) {
            Instant time = job.cadence().timeBefore(first.moment(instance.clock));
            try {
                request.schedule(job.cadence().scheduleAt(time, Duration.ZERO)).startedAt(time)
                    .clockOffset(instance.clock.offset()).register();
                return;
            } catch (RefusedException refused) {
                if (!refused.code().equals("LK-CLOCKS-DIFFER")
                        || !instance.clock.measure(request.key()) || !backoff.pause()) {
                    throw refused;
                }
            }
        }
    }

    private boolean isResumable(OnceKey key, OnceRecord record) throws InterruptedException {
        if (record.state() != OnceRecord.State.INTERRUPTED) {
            return record.state() == OnceRecord.State.RUNNING;
        }
        Instant end = key.endOf(record).orElse(record.begunAt());
        if (!key.isRestored(record) && end.plus(RESUME_WINDOW).isAfter(record.readAt())) {
            return true;
        }
        LOG.warn("Not resuming the interrupted run of " + job.name() + " for " + record.time()
            + ", because it predates a restore or is not known to have ended within "
            + RESUME_WINDOW.toMinutes() + " minutes. Check it with `lockkeeper once show`");
        return false;
    }
}
