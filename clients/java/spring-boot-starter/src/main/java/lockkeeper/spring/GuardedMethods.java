package lockkeeper.spring;

import java.lang.reflect.Method;
import java.util.List;
import java.util.Map;
import java.util.concurrent.ConcurrentHashMap;
import org.springframework.aop.framework.AopProxyUtils;
import org.springframework.aop.support.AopUtils;
import org.springframework.beans.factory.config.BeanPostProcessor;
import org.springframework.beans.factory.config.ConfigurableListableBeanFactory;
import org.springframework.core.MethodIntrospector;
import org.springframework.core.annotation.AnnotatedElementUtils;
import org.springframework.core.annotation.AnnotationUtils;
import org.springframework.scheduling.annotation.Scheduled;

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
    GuardedMethod get(Method method) {
        return methods.computeIfAbsent(method, key -> GuardedMethod.of(key, beans));
    }

    @Override
    public Object postProcessAfterInitialization(Object bean, String beanName) {
        Class<?> type = AopProxyUtils.ultimateTargetClass(bean);
        if (!AnnotationUtils.isCandidateClass(type, List.of(WithLock.class, RunOnce.class))) {
            return bean;
        }
        MethodIntrospector.MetadataLookup<GuardedMethod> lookup = this::get;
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
        });
        return bean;
    }
}
