package lockkeeper.spring;

import java.lang.reflect.Method;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.concurrent.ConcurrentHashMap;
import org.springframework.aop.framework.Advised;
import org.springframework.aop.framework.AopProxyUtils;
import org.springframework.aop.scope.ScopedObject;
import org.springframework.aop.support.AopUtils;
import org.springframework.beans.factory.config.BeanPostProcessor;
import org.springframework.beans.factory.config.ConfigurableListableBeanFactory;
import org.springframework.core.MethodIntrospector;
import org.springframework.core.annotation.AnnotatedElementUtils;
import org.springframework.core.annotation.AnnotationUtils;
import org.springframework.scheduling.annotation.Scheduled;
import org.springframework.scheduling.support.ScheduledMethodRunnable;

/** Finds the annotated methods of all beans, so that an invalid one fails at startup. */
final class GuardedMethods implements BeanPostProcessor {
    private final ConfigurableListableBeanFactory beans;
    private final Map<Method, GuardedMethod> methods = new ConcurrentHashMap<>();
    /** The bean and the method of each job's key. */
    private final Map<String, String> jobs = new ConcurrentHashMap<>();

    GuardedMethods(ConfigurableListableBeanFactory beans) {
        this.beans = beans;
    }

    /** Returns null for a method without the annotations. */
    GuardedMethod get(Object bean, Method called) {
        Method method =
            AopUtils.getMostSpecificMethod(called, AopProxyUtils.ultimateTargetClass(bean));
        GuardedMethod known = methods.get(method);
        return known != null ? known : read(method);
    }

    /** Returns the job that a task of {@code @Scheduled} calls, or null. */
    ScheduledJob jobOf(Runnable task) {
        // Since Spring 6.2, the task has a wrapper without an accessor.
        Object inner =
            Objects.requireNonNullElse(new Foreign(task).field("runnable").value(), task);
        return inner instanceof ScheduledMethodRunnable call
            && get(call.getTarget(), call.getMethod()) instanceof ScheduledJob job
            && job.cadence() != null ? job : null;
    }

    /** An expression can create another bean, so this must not run inside a map operation. */
    private GuardedMethod read(Method method) {
        GuardedMethod guarded = GuardedMethod.of(method, beans);
        if (guarded != null) {
            methods.put(method, guarded);
        }
        return guarded;
    }

    @Override
    public Object postProcessAfterInitialization(Object bean, String beanName) {
        LaunchThreads.followAsyncCalls(bean);
        Class<?> type = AopProxyUtils.ultimateTargetClass(bean);
        // A scoped proxy only forwards to its target, which is a bean of its own.
        if (bean instanceof ScopedObject || !AnnotationUtils.isCandidateClass(type,
                List.of(WithLock.class, RunOnce.class))) {
            return bean;
        }
        // A refreshed bean may have another schedule.
        MethodIntrospector.MetadataLookup<GuardedMethod> lookup =
            method -> methods.get(method) instanceof LockedMethod known ? known : read(method);
        MethodIntrospector.selectMethods(type, lookup).forEach((method, guarded) -> {
            String place = beanName + "." + method.getName();
            boolean isScheduled = AnnotatedElementUtils.hasAnnotation(method, Scheduled.class);
            if (isScheduled && !AopUtils.isAopProxy(bean)) {
                throw new IllegalStateException(place + " would be scheduled without its lock, "
                    + "because the bean is not proxied; remove its circular references");
            }
            String first = guarded instanceof ScheduledJob
                ? jobs.computeIfAbsent(guarded.name(), key -> place) : place;
            if (!first.equals(place)) {
                throw new IllegalStateException(first + " and " + place + " have the same @RunOnce "
                    + "key, " + guarded.name() + ", so only one of them would run");
            }
            if (guarded instanceof ScheduledJob) {
                JobAdvice.arrange((Advised) bean);
            }
        });
        return bean;
    }
}
