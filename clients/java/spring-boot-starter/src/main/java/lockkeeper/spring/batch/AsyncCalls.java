package lockkeeper.spring.batch;

import java.util.concurrent.Future;
import org.aopalliance.intercept.MethodInterceptor;
import org.aopalliance.intercept.MethodInvocation;
import org.springframework.aop.Advisor;
import org.springframework.aop.ProxyMethodInvocation;
import org.springframework.aop.framework.Advised;
import org.springframework.aop.support.DefaultPointcutAdvisor;
import org.springframework.beans.factory.config.BeanPostProcessor;
import org.springframework.scheduling.annotation.AsyncAnnotationAdvisor;

/** Makes a run that lists jobs include its calls of {@code @Async} methods, which may launch. */
public record AsyncCalls(BatchJobs jobs) implements BeanPostProcessor {
    private static final String ATTRIBUTE = AsyncCalls.class.getName();
    /** The method that has started the thread's call, if it declares that it launches nothing. */
    static final ThreadLocal<String> WITHOUT_JOBS = new ThreadLocal<>();

    private static final class Handover {
        BatchRun run;
        volatile boolean hasStarted;
        boolean hasEnded;
    }

    @Override
    public Object postProcessAfterInitialization(Object bean, String name) {
        if (bean instanceof Advised proxy && !proxy.isFrozen()) {
            for (Advisor advisor : proxy.getAdvisors()) {
                if (advisor instanceof AsyncAnnotationAdvisor async) {
                    int at = proxy.indexOf(async);
                    proxy.addAdvisor(at + 1, new DefaultPointcutAdvisor(async.getPointcut(),
                        (MethodInterceptor) AsyncCalls::receive));
                    proxy.addAdvisor(at, new DefaultPointcutAdvisor(async.getPointcut(),
                        (MethodInterceptor) this::send));
                }
            }
        }
        return bean;
    }

    private Object send(MethodInvocation call) throws Throwable {
        Handover handover = new Handover();
        handover.run = jobs.current();
        ((ProxyMethodInvocation) call).setUserAttribute(ATTRIBUTE, handover);
        if (handover.run == null || handover.run.declared.listed().isEmpty()) {
            return call.proceed();
        }
        Object result = call.proceed();
        handover.run.monitor.update(() -> handover.run.asyncCalls.add(() -> handover.hasEnded
            || result instanceof Future<?> future && future.isDone() && !handover.hasStarted));
        return result;
    }

    private static Object receive(MethodInvocation call) throws Throwable {
        Handover it = (Handover) ((ProxyMethodInvocation) call).getUserAttribute(ATTRIBUTE);
        if (it.run == null || it.run.declared.listed().isEmpty()) {
            WITHOUT_JOBS.set(it.run == null ? null : it.run.declared.method());
            try {
                return call.proceed();
            } finally {
                WITHOUT_JOBS.remove();
            }
        }
        it.hasStarted = true;
        try {
            return it.run.frame.call(call::proceed);
        } finally {
            it.run.monitor.update(() -> it.hasEnded = true);
        }
    }
}
