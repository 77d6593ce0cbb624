package lockkeeper.spring.batch;

import java.lang.reflect.Modifier;
import java.util.Set;
import java.util.stream.Stream;
import lockkeeper.spring.batch.BatchApi.JobInfo;
import org.aopalliance.intercept.MethodInterceptor;
import org.aopalliance.intercept.MethodInvocation;
import org.springframework.aop.framework.Advised;
import org.springframework.aop.framework.AopProxyUtils;
import org.springframework.aop.framework.ProxyFactory;
import org.springframework.batch.core.repository.JobRepository;
import org.springframework.beans.factory.config.BeanPostProcessor;
import org.springframework.core.PriorityOrdered;
import org.springframework.transaction.ConfigurableTransactionManager;

/** Advises Spring Batch's launchers and job repositories, and observes its transactions. */
public record BatchBeans(BatchJobs jobs) implements BeanPostProcessor, PriorityOrdered {
    private static final BatchApi API = BatchApi.INSTANCE;
    private static final Set<String> LAUNCHES = Set.of("run", "start", "startNextInstance");

    @Override
    public Object postProcessAfterInitialization(Object bean, String name) {
        if (bean instanceof ConfigurableTransactionManager manager) {
            manager.addListener(new BatchTransactions());
        }
        boolean isRepository = bean instanceof JobRepository;
        if (!isRepository && !API.isLauncher(bean) || isAdvised(bean)) {
            return bean;
        }
        Advised proxy = proxyOf(bean);
        proxy.addAdvice(0, isRepository ? new RepositoryAdvice(jobs) : new LauncherAdvice(jobs));
        if (isRepository) {
            proxy.addAdvice((MethodInterceptor) RepositoryAdvice::insideTransaction);
        }
        return proxy;
    }

    /** Other post-processors can depend on the repository. */
    @Override
    public int getOrder() {
        return LOWEST_PRECEDENCE;
    }

    /** One object can be several beans. */
    private static boolean isAdvised(Object bean) {
        return Stream.iterate(bean, Advised.class::isInstance, AopProxyUtils::getSingletonTarget)
            .flatMap(proxy -> Stream.of(((Advised) proxy).getAdvisors()))
            .anyMatch(it -> it.getAdvice() instanceof RepositoryAdvice
                || it.getAdvice() instanceof LauncherAdvice);
    }

    private static Advised proxyOf(Object bean) {
        if (bean instanceof Advised advised && !advised.isFrozen()) {
            return advised;
        }
        ProxyFactory factory = new ProxyFactory(bean);
        factory.setProxyTargetClass(!Modifier.isFinal(bean.getClass().getModifiers()));
        return (Advised) factory.getProxy();
    }

    private record LauncherAdvice(BatchJobs jobs) implements MethodInterceptor {
        @Override
        public Object invoke(MethodInvocation call) throws Throwable {
            String method = call.getMethod().getName();
            Object[] arguments = call.getArguments();
            // The repository's advice sees a restart, whose argument does not name the job.
            JobInfo job = LAUNCHES.contains(method) && arguments.length > 0
                ? API.job(arguments[0], method.equals("start")) : null;
            BatchRun owner = job == null ? null : jobs.ownerOf(job.name());
            if (owner == null) {
                return call.proceed();
            }
            boolean isNext = job.isIncremented() || method.equals("startNextInstance");
            boolean hasParameters = !isNext && API.jobType().isInstance(arguments[0]);
            return owner.launch(new Launch(owner, job, hasParameters ? arguments[1] : null, isNext),
                call);
        }
    }
}
