package lockkeeper.spring;

import java.lang.reflect.Modifier;
import java.util.Optional;
import java.util.Set;
import org.aopalliance.intercept.MethodInterceptor;
import org.aopalliance.intercept.MethodInvocation;
import org.springframework.aop.framework.Advised;
import org.springframework.aop.framework.ProxyFactory;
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
    private static final MethodInterceptor LAUNCH = BatchBeans::launch;
    private static final MethodInterceptor GUARD = BatchRepositoryAdvice::outsideTransaction;

    @Override
    public Object postProcessAfterInitialization(Object bean, String name) {
        if (REPOSITORY.isTypeOf(bean)) {
            return advise(bean, GUARD, BatchRepositoryAdvice::insideTransaction);
        }
        return LAUNCHER.isTypeOf(bean) || OPERATOR.isTypeOf(bean) ? advise(bean, LAUNCH, null)
            : bean;
    }

    /** Other post-processors can depend on the repository. */
    @Override
    public int getOrder() {
        return LOWEST_PRECEDENCE;
    }

    private static Object advise(Object bean, MethodInterceptor outer, MethodInterceptor inner) {
        Advised proxy;
        if (bean instanceof Advised advised && !advised.isFrozen()) {
            proxy = advised;
        } else {
            ProxyFactory factory = new ProxyFactory(bean);
            factory.setProxyTargetClass(!Modifier.isFinal(bean.getClass().getModifiers()));
            proxy = (Advised) factory.getProxy();
        }
        if (proxy.indexOf(outer) < 0) {
            proxy.addAdvice(0, outer);
            Optional.ofNullable(inner).ifPresent(proxy::addAdvice);
        }
        return proxy;
    }

    private static Object launch(MethodInvocation invocation) throws Throwable {
        JobRun run = CurrentLock.run();
        return run != null && LAUNCHES.contains(invocation.getMethod().getName())
            ? run.batch.launch(invocation) : invocation.proceed();
    }
}
