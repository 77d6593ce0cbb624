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
import org.springframework.beans.factory.SmartInitializingSingleton;
import org.springframework.beans.factory.config.BeanPostProcessor;
import org.springframework.beans.factory.config.ConfigurableListableBeanFactory;
import org.springframework.core.MethodClassKey;
import org.springframework.core.MethodIntrospector;
import org.springframework.core.annotation.AnnotatedElementUtils;
import org.springframework.core.annotation.AnnotationUtils;
import org.springframework.core.env.Environment;
import org.springframework.scheduling.annotation.Scheduled;
import org.springframework.scheduling.support.ScheduledMethodRunnable;
import org.springframework.util.ClassUtils;

/** Finds the annotated methods of all beans, so that an invalid one fails at startup. */
final class GuardedMethods implements BeanPostProcessor, SmartInitializingSingleton {
    private static final String ALLOW_UNAWAITED = "lockkeeper.allow-unawaited-launch";

    private final ConfigurableListableBeanFactory beans;
    private final Environment environment;
    private final Map<Method, GuardedMethod> methods = new ConcurrentHashMap<>();
    /** The bean and the method of each job's key. */
    private final Map<String, String> jobs = new ConcurrentHashMap<>();
    private final Map<MethodClassKey, Launches> launches = new ConcurrentHashMap<>();
    /** The class of each scheduled job's bean. */
    private final Map<Method, Class<?>> scheduled = new ConcurrentHashMap<>();

    GuardedMethods(ConfigurableListableBeanFactory beans, Environment environment) {
        this.beans = beans;
        this.environment = environment;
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

    Launches launchesOf(Class<?> type, Method method) {
        var key = new MethodClassKey(method, type);
        if (!launches.containsKey(key)) {
            launches.put(key, LaunchAnalysis.of(beans, ClassUtils.getUserClass(type), method));
        }
        return launches.get(key);
    }

    /** Returns a job's launches, or throws if one of them could begin after its run has ended. */
    Launches requireAwaitedLaunches(Class<?> type, Method method) {
        Launches found = launchesOf(type, method);
        if (found.unawaited() != null
                && !environment.getProperty(ALLOW_UNAWAITED, Boolean.class, false)) {
            throw new IllegalStateException(ClassUtils.getQualifiedMethodName(method)
                + " hands a Batch launch to another thread (" + found.unawaited() + ") and does "
                + "not wait for it, so the job would run without its lock. Call the launcher "
                + "directly, or wait with Future.get() or join(). To free the scheduler's thread, "
                + "add @Async to the @RunOnce method. If the launch cannot outlive the method, set "
                + ALLOW_UNAWAITED + "=true");
        }
        return found;
    }

    /** The analysis needs the classes of the other beans. */
    @Override
    public void afterSingletonsInstantiated() {
        scheduled.forEach((method, type) -> requireAwaitedLaunches(type, method));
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
        LaunchThreads.followAsyncCalls(bean, this);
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
            if (guarded instanceof ScheduledJob job) {
                JobAdvice.arrange((Advised) bean);
                if (job.cadence() != null) {
                    scheduled.put(method, type);
                }
            }
        });
        return bean;
    }
}
