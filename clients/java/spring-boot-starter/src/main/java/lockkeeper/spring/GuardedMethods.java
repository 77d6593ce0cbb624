package lockkeeper.spring;

import java.lang.reflect.Method;
import java.util.Collection;
import java.util.Collections;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.concurrent.ConcurrentHashMap;
import java.util.stream.Collectors;
import java.util.stream.Stream;
import lockkeeper.spring.batch.BatchJobs;
import lockkeeper.spring.jpa.OpenInView;
import org.springframework.aop.framework.Advised;
import org.springframework.aop.framework.AopProxyUtils;
import org.springframework.aop.scope.ScopedObject;
import org.springframework.aop.support.AopUtils;
import org.springframework.beans.factory.SmartInitializingSingleton;
import org.springframework.beans.factory.config.BeanPostProcessor;
import org.springframework.beans.factory.config.ConfigurableListableBeanFactory;
import org.springframework.core.MethodIntrospector;
import org.springframework.core.annotation.AnnotatedElementUtils;
import org.springframework.core.annotation.AnnotationUtils;
import org.springframework.scheduling.annotation.Scheduled;
import org.springframework.scheduling.config.ScheduledTaskRegistrar;
import org.springframework.scheduling.config.Task;
import org.springframework.util.ClassUtils;

/** Finds the annotated methods of all beans, so that an invalid one fails at startup. */
final class GuardedMethods implements BeanPostProcessor, SmartInitializingSingleton {
    private final ConfigurableListableBeanFactory beans;
    private final BatchJobs batch;
    private final Map<Method, GuardedMethod> methods = new ConcurrentHashMap<>();
    /** The bean and the method of each job's key. */
    private final Map<String, String> jobs = new ConcurrentHashMap<>();
    /** The scheduled jobs, by the texts of their tasks. Spring hides a task's method. */
    private final Map<String, ScheduledJob> tasks = new ConcurrentHashMap<>();
    private volatile boolean hasStarted;

    GuardedMethods(ConfigurableListableBeanFactory beans, BatchJobs batch) {
        this.beans = beans;
        this.batch = batch;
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
        return tasks.get(task.toString());
    }

    /** Throws unless {@link #jobOf} recognizes exactly one task for each job. */
    void requireTasks(ScheduledTaskRegistrar registrar) {
        List<String> all = Stream.of(registrar.getCronTaskList(), registrar.getFixedRateTaskList(),
            registrar.getFixedDelayTaskList()).flatMap(List::stream).map(Task::toString).toList();
        tasks.forEach((task, job) -> {
            if (Collections.frequency(all, task) != 1) {
                throw new IllegalStateException("cannot identify the scheduled task of "
                    + job.name() + " among " + all + ". Set spring.aop.proxy-target-class=true, "
                    + "and give the job a method that no other scheduled bean shares");
            }
        });
    }

    /** These checks need the other beans, and report all methods at once. */
    @Override
    public void afterSingletonsInstantiated() {
        hasStarted = true;
        requireDeclarations(List.copyOf(methods.values()));
    }

    private void requireDeclarations(Collection<GuardedMethod> all) {
        String problems = all.stream().map(it -> it instanceof ScheduledJob job
                ? batch.declare(job.batchJobs())
                : it.entities() == Entities.UNDECLARED && OpenInView.isEnabled(beans)
                    ? OpenInView.undeclared(it.method()) : null)
            .filter(Objects::nonNull).sorted().collect(Collectors.joining("\n"));
        if (!problems.isEmpty()) {
            throw new IllegalStateException(problems);
        }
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
        Class<?> type = AopProxyUtils.ultimateTargetClass(bean);
        // A scoped proxy only forwards to its target, which is a bean of its own.
        if (bean instanceof ScopedObject || !AnnotationUtils.isCandidateClass(type,
                List.of(WithLock.class, RunOnce.class))) {
            return bean;
        }
        // A refreshed bean may have another schedule.
        MethodIntrospector.MetadataLookup<GuardedMethod> lookup =
            method -> methods.get(method) instanceof LockedMethod known ? known : read(method);
        Map<Method, GuardedMethod> found = MethodIntrospector.selectMethods(type, lookup);
        found.forEach((method, guarded) -> {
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
                JobAdvice.arrange((Advised) bean, batch);
                if (job.cadence() != null) {
                    tasks.put(ClassUtils.getQualifiedMethodName(
                        AopUtils.selectInvocableMethod(method, bean.getClass())), job);
                }
            }
        });
        requireDeclarations(hasStarted ? found.values() : List.of());
        return bean;
    }
}
