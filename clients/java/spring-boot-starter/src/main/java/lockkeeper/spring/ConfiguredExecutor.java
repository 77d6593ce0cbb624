package lockkeeper.spring;

import java.util.concurrent.Executor;
import java.util.concurrent.locks.ReentrantLock;
import org.aopalliance.intercept.MethodInvocation;
import org.springframework.aop.interceptor.AsyncExecutionAspectSupport;
import org.springframework.context.ApplicationContext;
import org.springframework.scheduling.annotation.AsyncAnnotationAdvisor;
import org.springframework.scheduling.annotation.AsyncAnnotationBeanPostProcessor;
import org.springframework.scheduling.annotation.AsyncConfigurer;
import org.springframework.scheduling.annotation.ProxyAsyncConfiguration;

/**
 * Shows the executor of an {@link AsyncConfigurer} to {@link ThreadPools}. It is often no bean, and
 * each request can create a new one. This class therefore makes the only request, just before
 * Spring would, and passes the executor on.
 */
final class ConfiguredExecutor {
    private final Instance instance;
    private final ReentrantLock lock = new ReentrantLock();
    private volatile boolean isInstalled;

    ConfiguredExecutor(Instance instance) {
        this.instance = instance;
    }

    /** Precedes each call of the advisor. Only a call without an executor name needs this one. */
    void install(AsyncAnnotationAdvisor advisor, MethodInvocation call) {
        if (isInstalled || !AsyncActivity.executorOf(call).isEmpty()) {
            return;
        }

        lock.lock();
        try {
            if (!isInstalled && advisor.getAdvice() instanceof AsyncExecutionAspectSupport advice
                    && request() instanceof Executor executor) {
                instance.pools.observe(executor);
                advice.setExecutor(executor);
            }
            isInstalled = true;
        } finally {
            lock.unlock();
        }
    }

    /** Returns null unless {@code @EnableAsync} has created the only advisor. */
    private Executor request() {
        ApplicationContext context = instance.context;
        if (context.getBeanNamesForType(ProxyAsyncConfiguration.class, false, false).length != 1
                || context.getBeanNamesForType(AsyncAnnotationBeanPostProcessor.class, false, false)
                    .length != 1) {
            return null;
        }

        AsyncConfigurer configurer = context.getBeanProvider(AsyncConfigurer.class).getIfUnique();
        return configurer == null ? null : configurer.getAsyncExecutor();
    }
}
