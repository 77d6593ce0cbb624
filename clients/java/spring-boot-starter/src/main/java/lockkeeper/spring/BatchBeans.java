package lockkeeper.spring;

import java.lang.reflect.Modifier;
import java.util.Objects;
import java.util.Optional;
import java.util.Set;
import java.util.stream.Stream;
import org.aopalliance.intercept.MethodInterceptor;
import org.aopalliance.intercept.MethodInvocation;
import org.springframework.aop.framework.Advised;
import org.springframework.aop.framework.AopProxyUtils;
import org.springframework.aop.framework.ProxyFactory;
import org.springframework.beans.factory.ObjectProvider;
import org.springframework.beans.factory.config.BeanPostProcessor;
import org.springframework.core.PriorityOrdered;

/**
 * Advises Spring Batch's job repositories and launchers. Outside a {@link RunOnce} method and its
 * executions, the advice does nothing.
 */
final class BatchBeans implements BeanPostProcessor, PriorityOrdered {
    static final String PACKAGE = "org.springframework.batch.core.";
    static final Foreign REPOSITORY = Foreign.type(PACKAGE + "repository.JobRepository");
    static final Foreign JOB = Foreign.type(
        PACKAGE + (Foreign.type(PACKAGE + "Job").isNull() ? "job.Job" : "Job"));

    private static final Foreign LAUNCHER = Foreign.type(PACKAGE + "launch.JobLauncher");
    private static final Foreign OPERATOR = Foreign.type(PACKAGE + "launch.JobOperator");
    private static final Set<String> LAUNCHES =
        Set.of("run", "start", "restart", "startNextInstance");
    private static final MethodInterceptor GUARD = BatchRepositoryAdvice::outsideTransaction;

    private final ObjectProvider<Instance> instance;
    private final MethodInterceptor launch = this::launch;

    BatchBeans(ObjectProvider<Instance> instance) {
        this.instance = instance;
    }

    static boolean isLaunch(Class<?> owner, String method) {
        return LAUNCHES.contains(method) && Stream.of(LAUNCHER, OPERATOR)
            .anyMatch(it -> it.value() instanceof Class<?> type && type.isAssignableFrom(owner));
    }

    @Override
    public Object postProcessAfterInitialization(Object bean, String name) {
        if (REPOSITORY.isTypeOf(bean)) {
            return guard(proxyOf(bean));
        }
        if (!LAUNCHER.isTypeOf(bean) && !OPERATOR.isTypeOf(bean)) {
            return bean;
        }
        guardRepositoryOf(bean);
        Advised proxy = proxyOf(bean);
        if (proxy.indexOf(launch) < 0) {
            proxy.addAdvice(0, launch);
        }
        return proxy;
    }

    /** Other post-processors can depend on the repository. */
    @Override
    public int getOrder() {
        return LOWEST_PRECEDENCE;
    }

    /** The default launcher and operator of Batch 5.1 have repositories that are not beans. */
    private static void guardRepositoryOf(Object user) {
        Foreign target =
            new Foreign(Objects.requireNonNullElse(AopProxyUtils.getSingletonTarget(user), user));
        if (target.field("jobRepository").value() instanceof Advised repository) {
            guard(repository);
        }
        Optional.ofNullable(target.field("jobLauncher").value())
            .ifPresent(BatchBeans::guardRepositoryOf);
    }

    private static Advised guard(Advised repository) {
        boolean isGuarded = Stream.iterate((Object) repository, Advised.class::isInstance,
            AopProxyUtils::getSingletonTarget).anyMatch(it -> ((Advised) it).indexOf(GUARD) >= 0);
        if (!isGuarded) {
            repository.addAdvice(0, GUARD);
            repository.addAdvice(1, (MethodInterceptor) BatchRepositoryAdvice::retrySerializable);
            repository.addAdvice((MethodInterceptor) BatchRepositoryAdvice::insideTransaction);
        }
        return repository;
    }

    private static Advised proxyOf(Object bean) {
        if (bean instanceof Advised advised && !advised.isFrozen()) {
            return advised;
        }
        ProxyFactory factory = new ProxyFactory(bean);
        factory.setProxyTargetClass(!Modifier.isFinal(bean.getClass().getModifiers()));
        return (Advised) factory.getProxy();
    }

    private Object launch(MethodInvocation invocation) throws Throwable {
        if (!LAUNCHES.contains(invocation.getMethod().getName())) {
            return invocation.proceed();
        }
        if (CurrentLock.run() != null) {
            return CurrentLock.run().batch.launch(invocation);
        }
        JobRun owner = LaunchThreads.findOwner(instance.getObject());
        return owner == null ? invocation.proceed()
            : CurrentLock.within(owner.frame(), () -> owner.batch.launch(invocation));
    }
}
