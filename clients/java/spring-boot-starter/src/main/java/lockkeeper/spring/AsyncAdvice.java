package lockkeeper.spring;

import lockkeeper.spring.support.Frame;
import lockkeeper.spring.support.Run;
import org.aopalliance.intercept.MethodInterceptor;
import org.aopalliance.intercept.MethodInvocation;
import org.springframework.aop.Advisor;
import org.springframework.aop.ProxyMethodInvocation;
import org.springframework.aop.framework.Advised;
import org.springframework.aop.support.DefaultPointcutAdvisor;
import org.springframework.beans.factory.config.BeanPostProcessor;
import org.springframework.scheduling.annotation.AsyncAnnotationAdvisor;

/** Surrounds Spring's {@code @Async} advice, and reports each call to the run that makes it. */
record AsyncAdvice(Instance instance) implements BeanPostProcessor {
    private static final String ATTRIBUTE = AsyncAdvice.class.getName();

    @Override
    public Object postProcessAfterInitialization(Object bean, String name) {
        instance.pools.observe(bean);

        if (bean instanceof Advised proxy && !proxy.isFrozen()) {
            for (Advisor advisor : proxy.getAdvisors()) {
                if (advisor instanceof AsyncAnnotationAdvisor async) {
                    int at = proxy.indexOf(async);
                    proxy.addAdvisor(at + 1, new DefaultPointcutAdvisor(async.getPointcut(),
                        (MethodInterceptor) this::receive));
                    proxy.addAdvisor(at, new DefaultPointcutAdvisor(async.getPointcut(),
                        (MethodInterceptor) invocation -> send(async, invocation)));
                }
            }
        }
        return bean;
    }

    /** Runs on the caller's thread. */
    private Object send(AsyncAnnotationAdvisor async, MethodInvocation invocation)
            throws Throwable {
        instance.configuredExecutor.install(async, invocation);

        Run run = Frame.currentRun();
        for (JobRun owner : instance.runs) {
            if (owner.run == run) {
                AsyncCalls.Call call = owner.calls.add(invocation);
                ((ProxyMethodInvocation) invocation).setUserAttribute(ATTRIBUTE, call);
                return call.submit(invocation);
            }
        }
        return invocation.proceed();
    }

    /** Runs on the executor's thread. */
    private Object receive(MethodInvocation invocation) throws Throwable {
        Object attribute = ((ProxyMethodInvocation) invocation).getUserAttribute(ATTRIBUTE);
        return instance.activity.execute(invocation, attribute instanceof AsyncCalls.Call call
            ? () -> call.execute(invocation) : invocation::proceed);
    }
}
