package lockkeeper.spring;

import java.time.Clock;
import java.time.Duration;
import java.time.Instant;
import java.util.concurrent.ScheduledFuture;
import java.util.function.Supplier;
import org.springframework.scheduling.TaskScheduler;
import org.springframework.scheduling.Trigger;
import org.springframework.scheduling.support.SimpleTriggerContext;

/** Gives each {@link RunOnce} task a {@link Ticker}, and passes all other tasks on unchanged. */
record JobScheduler(TaskScheduler scheduler, GuardedMethods methods, Instance instance)
        implements TaskScheduler {
    @Override
    public Clock getClock() {
        return scheduler.getClock();
    }

    @Override
    public ScheduledFuture<?> schedule(Runnable task, Instant start) {
        return scheduler.schedule(task, start);
    }

    @Override
    public ScheduledFuture<?> schedule(Runnable task, Trigger trigger) {
        return route(task, trigger, null, () -> scheduler.schedule(task, trigger));
    }

    @Override
    public ScheduledFuture<?> scheduleAtFixedRate(Runnable task, Instant start, Duration rate) {
        return route(task, null, start, () -> scheduler.scheduleAtFixedRate(task, start, rate));
    }

    @Override
    public ScheduledFuture<?> scheduleAtFixedRate(Runnable task, Duration rate) {
        return route(task, null, Instant.now(), () -> scheduler.scheduleAtFixedRate(task, rate));
    }

    @Override
    public ScheduledFuture<?> scheduleWithFixedDelay(Runnable task, Instant start, Duration gap) {
        return route(task, null, start, () -> scheduler.scheduleWithFixedDelay(task, start, gap));
    }

    @Override
    public ScheduledFuture<?> scheduleWithFixedDelay(Runnable task, Duration gap) {
        return route(task, null, Instant.now(), () -> scheduler.scheduleWithFixedDelay(task, gap));
    }

    private ScheduledFuture<?> route(Runnable task, Trigger trigger, Instant start,
            Supplier<ScheduledFuture<?>> otherwise) {
        ScheduledJob job = methods.jobOf(task);
        if (job == null) {
            return otherwise.get();
        }
        Tick first = trigger == null ? new Tick(Tick.Kind.FIRST, start)
            : new Tick(Tick.Kind.DUE, trigger.nextExecution(new SimpleTriggerContext()));
        Ticker ticker = new Ticker(scheduler, task, job.cadence(), trigger, instance.clock);
        ticker.submit(first);
        Runnable cancel = () -> ticker.cancel(false);
        instance.onClose.add(cancel);
        ticker.whenComplete((none, cancelled) -> instance.onClose.remove(cancel));
        Thread startup = new Thread(new JobStartup(job, instance, task, first, ticker),
            "lockkeeper-job-" + job.name());
        startup.setDaemon(true);
        startup.start();
        return ticker;
    }
}
