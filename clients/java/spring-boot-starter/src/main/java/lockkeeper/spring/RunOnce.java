package lockkeeper.spring;

import java.lang.annotation.Documented;
import java.lang.annotation.ElementType;
import java.lang.annotation.Retention;
import java.lang.annotation.RetentionPolicy;
import java.lang.annotation.Target;

/**
 * Runs a {@code @Scheduled} method once per scheduled time across all instances. The other
 * instances skip that time without waiting for the run. The method must return void, and its thread
 * is interrupted if the lock is lost. {@link CurrentLock} has the fencing token.
 *
 * <p>The run includes the method's {@code @Async} calls and the Spring Batch jobs in {@link #jobs},
 * and completes only if they do. While an operator has paused the job, calls do not run it, and
 * return normally.
 *
 * <p>All text attributes can contain <code>${...}</code> placeholders.
 */
@Documented
@Retention(RetentionPolicy.RUNTIME)
@Target(ElementType.METHOD)
public @interface RunOnce {
    /** The job's key. It must stay the same across deployments. */
    String value();

    /**
     * How long a call waits for the servers, or for a holder that has not started a run. A value
     * above 1 minute also extends the wait for an executor that starts no {@code @Async} call.
     */
    String timeout() default "30s";

    /** The time after which the method is interrupted. The default is no limit. */
    String maxHold() default "";

    /**
     * Makes the other instances wait for the run, and repeat it if it fails or is interrupted.
     * {@link #onTakeover} applies to Spring Batch jobs, and other work must be idempotent.
     * The wait has no timeout, and occupies a scheduler thread.
     */
    boolean takeOver() default false;

    /**
     * The names of the Spring Batch jobs that the method launches, on any thread. An application
     * with a job repository must set this attribute, if only to <code>{}</code>.
     */
    String[] jobs() default "";

    /** Lets a run complete without a launch. The method must still wait for any that it makes. */
    boolean jobsAreOptional() default false;

    /** Required with {@link #takeOver} and {@link #jobs}, and for any restart of those jobs. */
    Takeover onTakeover() default Takeover.UNDECLARED;

    /**
     * Declares that a completed run of a cron job repairs all earlier failed and missed times.
     * Otherwise, each of them is reported until it is repaired. Rates and delays always repair.
     */
    boolean selfRepairing() default false;
}
