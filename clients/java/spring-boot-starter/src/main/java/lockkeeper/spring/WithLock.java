package lockkeeper.spring;

import java.lang.annotation.Documented;
import java.lang.annotation.ElementType;
import java.lang.annotation.Retention;
import java.lang.annotation.RetentionPolicy;
import java.lang.annotation.Target;

/**
 * Makes each call of a method hold a reentrant, exclusive lock. The thread is interrupted if the
 * lock is lost. {@link CurrentLock} has the fencing token.
 *
 * <p>All text attributes can contain <code>${...}</code> placeholders.
 */
@Documented
@Retention(RetentionPolicy.RUNTIME)
@Target(ElementType.METHOD)
public @interface WithLock {
    /** The lock's name. It can refer to parameters, as in <code>account/#{#id}</code>. */
    String value();

    /** How long a call waits for the lock. */
    String timeout() default "30s";

    /** The time after which the method is interrupted. The default is no limit. */
    String maxHold() default "";

    /** Makes a void method return at once, without running, if the lock is held. */
    boolean skipIfBusy() default false;

    /** With open-in-view, this or the property {@code lockkeeper.entities} is required. */
    Entities entities() default Entities.UNDECLARED;
}
