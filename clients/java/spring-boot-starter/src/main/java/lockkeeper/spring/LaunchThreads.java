package lockkeeper.spring;

import java.lang.reflect.Field;
import java.util.ArrayList;
import java.util.Collection;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.regex.Pattern;
import java.util.stream.Stream;
import org.aopalliance.intercept.MethodInterceptor;
import org.aopalliance.intercept.MethodInvocation;
import org.apache.commons.logging.LogFactory;
import org.springframework.aop.Advisor;
import org.springframework.aop.ProxyMethodInvocation;
import org.springframework.aop.framework.Advised;
import org.springframework.aop.framework.AopProxyUtils;
import org.springframework.aop.support.DefaultPointcutAdvisor;
import org.springframework.scheduling.annotation.AsyncAnnotationAdvisor;
import org.springframework.util.ReflectionUtils;

/** Attributes a Batch launch to a run that has handed it to another thread. */
final class LaunchThreads {
    private static final String ATTRIBUTE = LaunchThreads.class.getName();
    private static final Pattern LIBRARIES = Pattern.compile(
        "(java|jdk|org\\.springframework|io\\.micrometer|io\\.opentelemetry)\\..*");

    private record Handover(CurrentLock.Frame frame, CompletableFuture<Void> end) { }

    private LaunchThreads() { }

    /** Makes a run include its calls of {@code bean}'s {@code @Async} methods, if it can launch. */
    static void followAsyncCalls(Object bean) {
        if (BatchBeans.REPOSITORY.isNull() || !(bean instanceof Advised proxy)
                || proxy.isFrozen()) {
            return;
        }
        for (Advisor advisor : proxy.getAdvisors()) {
            if (advisor instanceof AsyncAnnotationAdvisor async && hasLauncher(bean)) {
                int at = proxy.indexOf(async);
                proxy.addAdvisor(at + 1, new DefaultPointcutAdvisor(async.getPointcut(),
                    (MethodInterceptor) LaunchThreads::receive));
                proxy.addAdvisor(at, new DefaultPointcutAdvisor(async.getPointcut(),
                    (MethodInterceptor) LaunchThreads::send));
            }
        }
    }

    /**
     * Returns the run that gave this thread its task, or null. That is the run whose thread is in
     * the method that declares the task's lambda, or else the one whose class has the task's code.
     */
    static JobRun findOwner(Collection<JobRun> runs) {
        List<StackWalker.StackFrame> stack = StackWalker
            .getInstance(StackWalker.Option.RETAIN_CLASS_REFERENCE).walk(Stream::toList);
        // The outermost frame of the application. A request or a scheduler enters elsewhere.
        StackWalker.StackFrame task = stack.stream()
            .filter(frame -> !LIBRARIES.matcher(frame.getClassName()).matches())
            .reduce((inner, outer) -> outer).orElse(stack.get(0));
        List<JobRun> owners = runs.stream().filter(run -> Stream.of(run.thread.getStackTrace())
            .anyMatch(frame -> frame.getClassName().equals(task.getClassName())
                && task.getMethodName().startsWith("lambda$" + frame.getMethodName() + "$")))
            .toList();
        if (owners.isEmpty()) {
            owners = runs.stream().filter(run ->
                run.job.method().getDeclaringClass() == task.getDeclaringClass()).toList();
        }
        if (owners.size() == 1) {
            return owners.get(0);
        }
        if (!owners.isEmpty() || Stream.of(task.getDeclaringClass().getDeclaredMethods())
                .anyMatch(method -> method.isAnnotationPresent(RunOnce.class))) {
            LogFactory.getLog(RunOnce.class).error(task + " launches a Batch job that no @RunOnce "
                + "run protects. Launch it in the method, and give the launcher a task executor");
        }
        return null;
    }

    private static boolean hasLauncher(Object bean) {
        List<Field> launchers = new ArrayList<>();
        ReflectionUtils.doWithFields(AopProxyUtils.ultimateTargetClass(bean), launchers::add,
            field -> field.getType().getName().startsWith(BatchBeans.PACKAGE + "launch."));
        return !launchers.isEmpty();
    }

    private static Object send(MethodInvocation invocation) throws Throwable {
        JobRun run = CurrentLock.run();
        if (run == null) {
            return invocation.proceed();
        }
        var handover = new Handover(run.frame(), new CompletableFuture<>());
        ((ProxyMethodInvocation) invocation).setUserAttribute(ATTRIBUTE, handover);
        Object result = invocation.proceed();
        run.batch.include(handover.end);
        return result;
    }

    private static Object receive(MethodInvocation invocation) throws Throwable {
        if (!(((ProxyMethodInvocation) invocation).getUserAttribute(ATTRIBUTE)
                instanceof Handover handover)) {
            return invocation.proceed();
        }
        try {
            return CurrentLock.within(handover.frame, invocation::proceed);
        } finally {
            handover.end.complete(null);
        }
    }
}
