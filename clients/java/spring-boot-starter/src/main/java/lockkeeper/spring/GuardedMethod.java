package lockkeeper.spring;

import java.lang.reflect.Method;
import java.lang.reflect.Modifier;
import java.time.Duration;
import java.util.concurrent.Callable;
import java.util.concurrent.CompletionStage;
import java.util.concurrent.Flow;
import java.util.concurrent.Future;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.stream.BaseStream;
import java.util.stream.Stream;
import org.aopalliance.intercept.MethodInvocation;
import org.springframework.beans.factory.config.ConfigurableListableBeanFactory;
import org.springframework.beans.factory.config.EmbeddedValueResolver;
import org.springframework.boot.context.properties.bind.Binder;
import org.springframework.boot.convert.DurationStyle;
import org.springframework.core.KotlinDetector;
import org.springframework.core.annotation.AnnotatedElementUtils;
import org.springframework.core.env.Environment;
import org.springframework.util.ClassUtils;

/** A method with {@link WithLock} or {@link RunOnce}, whose attributes have been validated. */
sealed interface GuardedMethod permits LockedMethod, ScheduledJob {
    /** Returns the job's key or the template of the lock's name. Neither depends on a call. */
    String name();

    Method method();

    Entities entities();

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
            requireSynchronous(method);
            if ((method.getModifiers() & (Modifier.PRIVATE | Modifier.STATIC | Modifier.FINAL))
                    != 0) {
                throw new IllegalArgumentException(
                    "Spring cannot intercept a private, static or final method");
            }
            Environment environment = beans.getBean(Environment.class);
            String prefix = environment.getProperty("lockkeeper.key-prefix", "").strip();
            Entities entities = Binder.get(environment).bind("lockkeeper.entities", Entities.class)
                .orElse(Entities.UNDECLARED);
            // Like @Scheduled, a job also evaluates expressions. Those of a lock need a call.
            return once != null
                ? ScheduledJob.of(method, once, prefix, entities,
                    new EmbeddedValueResolver(beans)::resolveStringValue)
                : LockedMethod.of(method, lock, prefix, entities, beans::resolveEmbeddedValue);
        } catch (RuntimeException error) {
            throw new IllegalStateException("invalid @" + (once != null ? "RunOnce" : "WithLock")
                + " on " + ClassUtils.getQualifiedMethodName(method) + ": " + error.getMessage(),
                error);
        }
    }

    private static void requireSynchronous(Method method) {
        Class<?> result = method.getReturnType();
        String remedy = KotlinDetector.isSuspendingFunction(method)
            ? "Remove suspend, and wrap the body in runBlocking { } without a dispatcher"
            : isA(result, "org.reactivestreams.Publisher") ? "Call block() or blockLast() in the "
                + "method, instead of returning a Mono or a Flux"
            : Stream.of(Future.class, CompletionStage.class, Flow.Publisher.class, BaseStream.class,
                Callable.class).anyMatch(type -> type.isAssignableFrom(result))
                || Stream.of("kotlin.sequences.Sequence", "kotlinx.coroutines.flow.Flow",
                    "kotlinx.coroutines.Job").anyMatch(name -> isA(result, name))
            ? "Wait for the result, or collect it, inside the method" : null;
        if (remedy != null) {
            throw new IllegalArgumentException("the work of an asynchronous or lazy result would "
                + "continue without the lock. " + remedy);
        }
    }

    private static boolean isA(Class<?> type, String name) {
        return ClassUtils.isPresent(name, type.getClassLoader())
            && ClassUtils.resolveClassName(name, type.getClassLoader()).isAssignableFrom(type);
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
