package lockkeeper.spring;

import java.lang.reflect.Method;
import java.time.Duration;
import java.time.Instant;
import java.time.ZoneId;
import java.util.Set;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.function.Function;
import lockkeeper.Lockkeeper;
import lockkeeper.OnceRequest;
import lockkeeper.OnceRunnable;
import lockkeeper.RefusedException;
import lockkeeper.Schedule;
import org.aopalliance.intercept.MethodInvocation;
import org.apache.commons.logging.Log;
import org.apache.commons.logging.LogFactory;
import org.springframework.core.annotation.AnnotatedElementUtils;
import org.springframework.scheduling.annotation.Scheduled;
import org.springframework.scheduling.annotation.Schedules;
import org.springframework.util.StringUtils;

/**
 * A {@link RunOnce} method.
 *
 * @param cron the schedule, or null if {@code @Scheduled} is disabled
 * @param hasZone whether the annotation names the zone
 * @param maxHold the hold limit, or null
 */
record ScheduledJob(Method method, String name, SpringCron cron, boolean hasZone, Duration timeout,
        Duration maxHold, boolean takesOver) implements GuardedMethod {
    private static final Log LOG = LogFactory.getLog(RunOnce.class);

    static ScheduledJob of(Method method, RunOnce once, Function<String, String> placeholders) {
        Set<Scheduled> all = AnnotatedElementUtils.getMergedRepeatableAnnotations(method,
            Scheduled.class, Schedules.class);
        Scheduled scheduled = all.size() == 1 ? all.iterator().next() : null;
        if (scheduled == null || scheduled.cron().isEmpty()) {
            throw new IllegalArgumentException("the method needs exactly one @Scheduled with a "
                + "cron expression. A fixed rate or delay has no times that instances share; use "
                + "@WithLock(skipIfBusy = true) for it");
        }
        if (method.getReturnType() != void.class || method.getParameterCount() > 0) {
            throw new IllegalArgumentException("the method must be void and have no parameters");
        }
        String expression = placeholders.apply(scheduled.cron());
        String zone = placeholders.apply(scheduled.zone());
        SpringCron cron = expression.equals(Scheduled.CRON_DISABLED) ? null
            : SpringCron.parse(expression, StringUtils.hasText(zone)
                ? StringUtils.parseTimeZoneString(zone).toZoneId() : ZoneId.systemDefault());
        return new ScheduledJob(method, placeholders.apply(once.value()), cron,
            StringUtils.hasText(zone),
            GuardedMethod.duration(placeholders.apply(once.timeout())),
            GuardedMethod.limit(placeholders.apply(once.maxHold())), once.takeOver());
    }

    @Override
    public Object invoke(Lockkeeper client, Transactions transactions, MethodInvocation invocation,
            AtomicBoolean hasStarted) throws Exception {
        transactions.requireNone(method);
        Instant now = Instant.now();
        OnceRunnable<Exception> work = lease -> {
            hasStarted.set(true);
            CurrentLock.proceed(invocation, lease, lease.scheduledAt().orElse(now));
        };
        OnceRequest job = client.once(name);
        job = maxHold == null ? job : job.maxHold(maxHold);
        if (cron == null) {
            job.force().timeout(timeout).run(work);
            return null;
        }
        job = job.schedule(cron.schedule()).startedAt(cron.startOf(now));
        try {
            run(job, work);
        } catch (RefusedException refused) {
            if (hasStarted.get() || !refused.code().equals("LK-OTHER-SCHEDULE")) {
                throw refused;
            }
            job.storedSchedule().ifPresent(stored -> checkChange(stored, refused));
            run(job.changeSchedule(), work);
        }
        return null;
    }

    private void run(OnceRequest job, OnceRunnable<Exception> work) throws Exception {
        if (!(takesOver ? job.repeatInterrupted().run(work)
                : job.timeout(timeout).runOrSkip(work))) {
            LOG.debug("Skipped " + name + ", because this scheduled time has already begun");
        }
    }

    /** A new expression is a deliberate change, but a host's default zone may be an accident. */
    private void checkChange(Schedule stored, RefusedException refused) {
        if (!hasZone && !stored.zone().getRules().equals(cron.schedule().zone().getRules())) {
            throw new IllegalStateException("instances of " + name + " have different default time "
                + "zones; set the zone of @Scheduled", refused);
        }
        LOG.warn("Changing the schedule of " + name + " from " + stored + " to " + cron.schedule());
    }
}
