package lockkeeper.spring;

import java.util.List;
import java.util.concurrent.CancellationException;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.function.Supplier;
import org.aopalliance.intercept.MethodInterceptor;
import org.aopalliance.intercept.MethodInvocation;
import org.springframework.util.ReflectionUtils;
import org.springframework.util.function.SingletonSupplier;

/** Runs annotated methods under their locks, and reports their outcomes. */
final class LockInterceptor implements MethodInterceptor {
    private final GuardedMethods methods;
    private final Instance instance;
    private final Supplier<List<CallObserver>> observers;

    LockInterceptor(GuardedMethods methods, Instance instance) {
        this.methods = methods;
        this.instance = instance;
        // An advisor is created before the other beans.
        observers = SingletonSupplier.of(
            () -> instance.context.getBeanProvider(CallObserver.class).stream().toList());
    }

    @Override
    public Object invoke(MethodInvocation invocation) throws Exception {
        GuardedMethod method = methods.get(invocation.getThis(), invocation.getMethod());
        AtomicBoolean hasStarted = new AtomicBoolean();
        List<CallObserver> all = observers.get();
        long start = System.nanoTime();
        String outcome = null;
        try {
            Object result = method.invoke(instance, invocation, hasStarted);
            outcome = hasStarted.get() ? "completed" : "skipped";
            return result;
        } catch (InterruptedException interrupt) {
            if (ReflectionUtils.declaresException(invocation.getMethod(), interrupt.getClass())) {
                throw interrupt;
            }
            Thread.currentThread().interrupt();
            throw new CancellationException("the wait for " + method.name() + " was interrupted");
        } finally {
            outcome = outcome != null ? outcome : hasStarted.get() ? "failed" : "not_started";
            for (CallObserver observer : all) {
                observer.record(method, outcome, System.nanoTime() - start);
            }
        }
    }
}
