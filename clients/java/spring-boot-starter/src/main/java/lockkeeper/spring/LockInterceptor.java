package lockkeeper.spring;

import java.util.List;
import java.util.Map;
import java.util.concurrent.CancellationException;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.function.Supplier;
import lockkeeper.Lockkeeper;
import org.aopalliance.intercept.MethodInterceptor;
import org.aopalliance.intercept.MethodInvocation;
import org.springframework.aop.framework.AopProxyUtils;
import org.springframework.aop.support.AopUtils;
import org.springframework.context.ApplicationContext;
import org.springframework.context.ApplicationListener;
import org.springframework.context.event.ContextClosedEvent;
import org.springframework.util.ReflectionUtils;
import org.springframework.util.function.SingletonSupplier;

/** Runs annotated methods under their locks. At shutdown, it ends the waits of standby jobs. */
final class LockInterceptor implements MethodInterceptor, ApplicationListener<ContextClosedEvent> {
    private final GuardedMethods methods;
    private final ApplicationContext context;
    private final Transactions transactions;
    private final Supplier<Lockkeeper> client;
    private final Supplier<List<CallObserver>> observers;
    /** The threads in a job that takes over, and whether their work has started. */
    private final Map<Thread, AtomicBoolean> standbys = new ConcurrentHashMap<>();

    LockInterceptor(GuardedMethods methods, ApplicationContext context) {
        this.methods = methods;
        this.context = context;
        transactions = new Transactions(context.getEnvironment()
            .getProperty("lockkeeper.allow-outer-transaction", Boolean.class, false));
        // An advisor is created before the other beans.
        client = SingletonSupplier.of(() -> context.getBean(Lockkeeper.class));
        observers = SingletonSupplier.of(
            () -> context.getBeanProvider(CallObserver.class).stream().toList());
    }

    @Override
    public Object invoke(MethodInvocation invocation) throws Exception {
        GuardedMethod method = methods.get(AopUtils.getMostSpecificMethod(invocation.getMethod(),
            AopProxyUtils.ultimateTargetClass(invocation.getThis())));
        AtomicBoolean hasStarted = new AtomicBoolean();
        if (method instanceof ScheduledJob job && job.takesOver()) {
            standbys.put(Thread.currentThread(), hasStarted);
        }
        List<CallObserver> all = observers.get();
        long start = System.nanoTime();
        String outcome = null;
        try {
            Object result = method.invoke(client.get(), transactions, invocation, hasStarted);
            outcome = hasStarted.get() ? "completed" : "skipped";
            return result;
        } catch (InterruptedException interrupt) {
            if (ReflectionUtils.declaresException(invocation.getMethod(), interrupt.getClass())) {
                throw interrupt;
            }
            Thread.currentThread().interrupt();
            throw new CancellationException("the wait for " + method.name() + " was interrupted");
        } finally {
            standbys.remove(Thread.currentThread(), hasStarted);
            outcome = outcome != null ? outcome : hasStarted.get() ? "failed" : "not_started";
            for (CallObserver observer : all) {
                observer.record(method, outcome, System.nanoTime() - start);
            }
        }
    }

    @Override
    public void onApplicationEvent(ContextClosedEvent event) {
        if (event.getApplicationContext() == context) {
            standbys.forEach((thread, hasStarted) -> {
                if (!hasStarted.get()) {
                    thread.interrupt();
                }
            });
        }
    }
}
