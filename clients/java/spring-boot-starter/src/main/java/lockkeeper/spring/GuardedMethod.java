package lockkeeper.spring;

import java.lang.reflect.Method;
import java.lang.reflect.Modifier;
import java.time.Duration;
import java.util.concurrent.atomic.AtomicBoolean;
import org.aopalliance.intercept.MethodInvocation;
import org.springframework.beans.factory.config.ConfigurableListableBeanFactory;
import org.springframework.beans.factory.config.EmbeddedValueResolver;
import org.springframework.boot.convert.DurationStyle;
import org.springframework.core.annotation.AnnotatedElementUtils;
import org.springframework.core.env.Environment;
import org.springframework.util.ClassUtils;

/** A method with {@link WithLock} or {@link RunOnce}, whose attributes have been validated. */
sealed interface GuardedMethod permits LockedMethod, ScheduledJob {
    /** Returns the job's key or the template of the lock's name. Neither depends on a call. */
    String name();

    /** Calls the method unless the call is skipped. Sets {@code hasStarted} just before. */
    Object invoke(Instance instance, MethodInvocation invocation, AtomicBoolean hasStarted)
        throws Exception;

    /** Returns null for a method without these annotations. */
    static GuardedMethod of(Method method, ConfigurableListableBeanFactory beans) {
        WithLock lock = AnnotatedElementUtils.findMergedAnnotation(method, WithLock.class);
        RunOnce once = AnnotatedElementUtils.findMergedAnnotation(method, RunOnce.class);
        if (lock == null && once == null) {
            return null;
        }
        try {
            if (lock != null && once != null) {
                throw new IllegalArgumentException("use only one of the two annotations");
            }
            if ((method.getModifiers() & (Modifier.PRIVATE | Modifier.STATIC | Modifier.FINAL))
                    != 0) {
                throw new IllegalArgumentException(
                    "Spring cannot intercept a private, static or final method");
            }
            String prefix = beans.getBean(Environment.class)
                .getProperty("lockkeeper.key-prefix", "").strip();
            // Like @Scheduled, a job also evaluates expressions. Those of a lock need a call.
            return once != null
                ? ScheduledJob.of(method, once, prefix,
                    new EmbeddedValueResolver(beans)::resolveStringValue)
                : LockedMethod.of(method, lock, prefix, beans::resolveEmbeddedValue);
        } catch (RuntimeException error) {
            throw new IllegalStateException("invalid @" + (once != null ? "RunOnce" : "WithLock")
                + " on " + ClassUtils.getQualifiedMethodName(method) + ": " + error.getMessage(),
                error);
        }
    }

    /** Rejects a number without a unit, which Spring would read as milliseconds. */
    static Duration duration(String text) {
        if (text.strip().matches("[+-]?[0-9]*")) {
            throw new IllegalArgumentException("\"" + text + "\" needs a unit, as in 30s");
        }
        return DurationStyle.detectAndParse(text.strip());
    }

    /** Returns null for an empty text. */
    static Duration limit(String text) {
        Duration limit = text.isBlank() ? null : duration(text);
        if (limit != null && limit.compareTo(Duration.ZERO) <= 0) {
            throw new IllegalArgumentException("maxHold must be positive");
        }
        return limit;
    }
}
