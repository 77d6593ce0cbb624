package lockkeeper.spring;

import java.time.Duration;
import java.time.Instant;
import java.time.ZoneId;
import java.util.Collections;
import java.util.List;
import java.util.Objects;
import java.util.Optional;
import java.util.Set;
import java.util.concurrent.atomic.AtomicBoolean;
import lockkeeper.AttemptLease;
import lockkeeper.ClientClosedException;
import lockkeeper.JobPausedException;
import lockkeeper.LockBusyException;
import lockkeeper.LockkeeperException;
import lockkeeper.NoResultException;
import lockkeeper.OnceInterruptedException;
import lockkeeper.OnceKey;
import lockkeeper.OnceRecord;
import lockkeeper.OnceRequest;
import lockkeeper.RefusedException;
import lockkeeper.Schedule;
import lockkeeper.spring.support.Backoff;
import lockkeeper.spring.support.Run;
import org.aopalliance.intercept.MethodInvocation;
import org.apache.commons.logging.Log;
import org.apache.commons.logging.LogFactory;

/**
 * One call of a {@link RunOnce} method, up to the start of its {@link JobRun}. {@link #plan} makes
 * every decision to run or skip, from the key's record and under the key's lock.
 */
final class JobCall {
    private static final Log LOG = LogFactory.getLog(RunOnce.class);

    private final ScheduledJob job;
    private final Instance instance;
    private final ClusterClock clock;
    private final MethodInvocation invocation;
    private final AtomicBoolean hasStarted;
    private final Tick tick;
    private final OnceRequest request;
    private final OnceKey key;
    /** Whether another run that blocks this call is an error. Short periods often overlap. */
    private final boolean isStrict;

    /** The record that was read last, or null. */
    private OnceRecord record;
    /** The schedule of the latest plan. */
    private Schedule schedule;
    private boolean changesSchedule;
    /** The warning of a schedule change that is still to be logged, or null. */
    private String changeWarning;
    private boolean needsClock;
    private boolean isSkewCorrectable = true;
    /** Whether the thread's interrupt flag was cleared until the outcome is recorded. */
    private boolean isInterruptDeferred;

    JobCall(ScheduledJob job, Instance instance, MethodInvocation invocation,
            AtomicBoolean hasStarted) {
        this.job = job;
        this.instance = instance;
        this.invocation = invocation;
        this.hasStarted = hasStarted;
        clock = instance.clock;
        tick = Tick.of(invocation);
        OnceRequest once = instance.client().once(job.name()).purpose(instance.owner());
        request = job.maxHold() == null ? once : once.maxHold(job.maxHold());
        key = request.key();
        isStrict = job.cadence() instanceof SpringCron;
        needsClock = !isStrict && !clock.isMeasured();
    }

    void call() throws Exception {
        Thread thread = Thread.currentThread();
        Runnable endWait = () -> {
            if (job.takesOver() && !hasStarted.get()) {
                thread.interrupt();
            }
        };
        instance.onClose.add(endWait);
        try {
            if (job.cadence() == null) {
                run(request.force().timeout(job.timeout()));
            } else {
                callWithRetries();
            }
        } catch (JobPausedException paused) {
            // The method's own call of another job can throw this too.
            if (hasStarted.get()) {
                throw paused;
            }
            skip(paused);
            return;
        } catch (InterruptedException | ClientClosedException error) {
            if (hasStarted.get() || !instance.isClosing() || tick.kind == Tick.Kind.DIRECT) {
                throw error;
            }
        } finally {
            instance.onClose.remove(endWait);
            logScheduleChange();
        }
        if (!hasStarted.get()) {
            LOG.debug("Skipped " + job.name() + ", because this scheduled time has already begun");
        }
    }

    /** A paused call has changed nothing. A rate or a delay makes its next call a period later. */
    private void skip(JobPausedException paused) {
        LOG.info("Skipped " + job.name() + ": " + paused.getMessage());
        changeWarning = null;
        planCallAfter(tick.moment(clock));
    }

    private void callWithRetries() throws Exception {
        Backoff backoff = new Backoff(job.takesOver() ? null : job.timeout());
        Backoff measurements = null;
        while (true) {
            try {
                tryCall();
                return;
            } catch (LockkeeperException error) {
                if (hasStarted.get() || instance.isClosing()) {
                    throw error;
                }
                boolean retries = switch (error.code()) {
                    case "LK-OTHER-SCHEDULE" -> acceptScheduleChange(error);
                    case "LK-CLOCKS-DIFFER" -> {
                        needsClock = true;
                        // A slow request also looks like a wrong clock.
                        measurements =
                            Objects.requireNonNullElse(measurements, new Backoff(job.timeout()));
                        yield isSkewCorrectable && measurements.pause();
                    }
                    default -> error.isRetryable()
                        && !(error instanceof LockBusyException && isRunning()) && backoff.pause();
                };
                if (!retries) {
                    throw error;
                }
            }
        }
    }

    private void tryCall() throws Exception {
        if (tick.kind == Tick.Kind.DUE) {
            clock.await(tick.moment(clock));
        }
        try {
            if (needsClock) {
                isSkewCorrectable = clock.measure(key);
                needsClock = false;
                clock.await(tick.moment(clock));
            }
            run(request.plannedBy(this::plan).timeout(Duration.ZERO));
        } catch (LockBusyException busy) {
            if (hasStarted.get()) {
                throw busy;
            }
            handle(busy);
        }
    }

    /** A busy lock alone proves nothing, because its holder may never start this time's run. */
    private void handle(LockBusyException busy) throws Exception {
        accept(key.record());
        // Another application also holds the lock while it finds out that the key is not its own.
        if (isRunning()) {
            busy.holder().ifPresent(holder -> instance.checkOwner(job.name(), holder.purpose()));
        }
        Instant time = time();
        boolean hasBegun = hasRun() && !time.isAfter(record.time());
        if (!hasBegun) {
            key.checkPause(time);
        }

        if (job.takesOver() && (isStrict || isRunning() && hasBegun && mayRepeat())) {
            standBy();
        } else if (isRunning() ? isStrict && !hasBegun
                : !hasBegun || record.state() != OnceRecord.State.COMPLETED) {
            throw busy;
        }
    }

    /** Waits for the lock. Its holder may in turn be waiting for a thread of this pool. */
    private void standBy() throws Exception {
        Set<Thread> waiting = instance.activity.waiting;
        Thread thread = Thread.currentThread();
        waiting.add(thread);
        try {
            run(request.plannedBy(current -> {
                waiting.remove(thread);
                return plan(current);
            }));
        } finally {
            waiting.remove(thread);
        }
    }

    /** Keeps a record that was just read, and throws if its result is another application's. */
    private void accept(Optional<OnceRecord> current) {
        record = current.orElse(null);
        current.ifPresent(it -> instance.checkOwner(job.name(), it.result()));
    }

    private Optional<OnceRequest> plan(Optional<OnceRecord> current) throws InterruptedException {
        accept(current);
        Instant time = time();
        if (tick.kind == Tick.Kind.STANDBY) {
            // Without a schedule, the request repeats the run under the one that it started with.
            return hasRun() && record.state() == OnceRecord.State.INTERRUPTED
                && record.time().equals(time) && !key.isRestored(record)
                ? Optional.of(request.repeatInterrupted()) : Optional.empty();
        }
        schedule = job.cadence().scheduleAt(time, hasRun() ? record.duration() : Duration.ZERO);
        schedule = job.isSelfRepairing() ? schedule.withSelfRepair(true) : schedule;
        if (!isStrict && hasRun() && !time.isAfter(record.time())) {
            boolean isOpen =
                time.equals(record.time()) && record.state() != OnceRecord.State.COMPLETED;
            if (!isOpen || !mayRepeat()) {
                return Optional.empty();
            }
        }
        // A planned time is never late, but a direct call may mean the next time.
        Instant start = tick.kind == Tick.Kind.DIRECT && job.cadence() instanceof SpringCron cron
            ? cron.startOf(tick.moment(clock)) : time;
        OnceRequest run = request.schedule(schedule).startedAt(start).clockOffset(clock.offset());
        run = changesSchedule ? run.changeSchedule() : run;
        boolean isNew = !hasRun() || time.isAfter(record.time());
        if (isNew) {
            instance.ownTimes.put(job.name(), time);
        }
        return Optional.of((isNew ? job.takesOver() && tick.kind != Tick.Kind.FIRST : mayRepeat())
            ? run.repeatInterrupted() : run);
    }

    /** Returns the time of this call's run. It is that of the latest run if no new one is due. */
    private Instant time() throws InterruptedException {
        Instant moment = tick.moment(clock);
        if (tick.kind == Tick.Kind.STANDBY) {
            return moment;
        }
        if (!(job.cadence() instanceof Interval interval)) {
            return ((Cadence.Cron) job.cadence()).timeOf(moment);
        }
        Instant time = interval.isDelay() ? Collections.max(List.of(moment, clock.now())) : moment;
        if (!hasRun()) {
            return time;
        }
        Instant from = !interval.isDelay() ? record.time() : isRunning() ? time
            : Collections.max(List.of(record.time(), key.endOf(record).orElse(record.begunAt())));
        tick.nextDue = from.plus(interval.period());
        return time.isBefore(tick.nextDue) ? record.time() : time;
    }

    /** A scheduled call of an interval takes over only the run that it competed for. */
    private boolean mayRepeat() {
        if (!job.takesOver() || !(job.cadence() instanceof Interval interval)) {
            return job.takesOver();
        }
        Instant moment = tick.moment(clock);
        return switch (tick.kind) {
            case DIRECT, STANDBY -> true;
            case FIRST -> !record.begunAt().isBefore(moment);
            case DUE -> record.time().isAfter(moment.minus(interval.period().dividedBy(2)));
        };
    }

    private void run(OnceRequest planned) throws Exception {
        try {
            planned.run(String.class, this::work);
        } catch (NoResultException | RefusedException error) {
            // A late call is superseded, and the result of another client's run is irrelevant.
            if (hasStarted.get() || error instanceof RefusedException
                    && !(error.code().equals("LK-SUPERSEDED") && tick.kind == Tick.Kind.DUE)) {
                throw error;
            }
        } catch (OnceInterruptedException error) {
            if (!hasStarted.get()) {
                LOG.warn("Not running " + job.name() + ", because this scheduled time may already "
                    + "have run in part. Check it with `lockkeeper once show`, or set takeOver");
            }
            throw error;
        } finally {
            if (isInterruptDeferred) {
                Thread.currentThread().interrupt();
            }
        }
    }

    private String work(AttemptLease lease) throws Exception {
        hasStarted.set(true);
        logScheduleChange();
        Instant time = lease.scheduledAt().orElse(tick.moment(clock));
        boolean isUnfinished = hasRun() && record.state() != OnceRecord.State.COMPLETED;
        boolean followsFailure = isUnfinished && tick.kind != Tick.Kind.DIRECT
            && record.state() == OnceRecord.State.FAILED;
        if (isUnfinished && job.cadence() != null) {
            LOG.warn((time.equals(record.time()) ? "Taking over " : "Starting a later run of ")
                + job.name() + ", whose run for " + record.time() + " did not complete");
        }
        try {
            Instant unfinished = isUnfinished ? record.time() : null;
            Run run = new Run(job.name(), job.timeout(), lease, time, unfinished, followsFailure);
            new JobRun(instance, run).run(job, invocation);
        } finally {
            planCallAfter(time);
        }

        // The run has marked its lease if it stopped early. Any other interrupt came too late.
        String result = instance.owner();
        isInterruptDeferred = Thread.interrupted() && lease.isHeld();
        return result;
    }

    /** Tells the scheduler of a rate or a delay that the call for {@code time} has ended. */
    private void planCallAfter(Instant time) {
        if (job.cadence() instanceof Interval interval) {
            tick.nextDue = (interval.isDelay() ? clock.now() : time).plus(interval.period());
        }
    }

    /** A new expression is a deliberate change, but a host's default zone may be an accident. */
    private boolean acceptScheduleChange(LockkeeperException refused) {
        if (changesSchedule || record == null || schedule == null) {
            return false;
        }
        boolean isSameZone = ZoneId.of(record.zone()).getRules().equals(schedule.zone().getRules());
        if (!isSameZone && !job.hasZone() && Cadence.dependsOnZone(record.expression())
                && Cadence.dependsOnZone(schedule.expression())) {
            throw new IllegalStateException("instances of " + job.name() + " have different "
                + "default time zones; set the zone of @Scheduled", refused);
        }
        if (!isSameZone || !record.expression().equals(schedule.expression())) {
            changeWarning = "Changing the schedule of " + job.name() + " from \""
                + record.expression() + "\" (" + record.zone() + ") to " + schedule;
        }
        changesSchedule = true;
        return true;
    }

    private void logScheduleChange() {
        if (changeWarning != null) {
            LOG.warn(changeWarning);
            changeWarning = null;
        }
    }

    private boolean hasRun() {
        return record != null && record.state() != OnceRecord.State.REGISTERED;
    }

    private boolean isRunning() {
        return record != null && record.state() == OnceRecord.State.RUNNING;
    }
}
