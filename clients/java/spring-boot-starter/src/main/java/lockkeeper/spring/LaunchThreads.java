package lockkeeper.spring;

import java.lang.reflect.Field;
import java.lang.reflect.Method;
import java.util.ArrayList;
import java.util.List;
import java.util.Set;
import java.util.concurrent.CancellationException;
import java.util.concurrent.CompletableFuture;
import java.util.function.Predicate;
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
import org.springframework.util.ClassUtils;
import org.springframework.util.ReflectionUtils;

/** Attributes a Batch launch to a run that has handed it to another thread. */
final class LaunchThreads {
    private static final String ATTRIBUTE = LaunchThreads.class.getName();
    private static final Pattern LIBRARIES = Pattern.compile(
        "(java|jdk|org\\.springframework|io\\.micrometer|io\\.opentelemetry)\\..*");
    private static final StackWalker STACK = StackWalker.getInstance(
        Set.of(StackWalker.Option.RETAIN_CLASS_REFERENCE, StackWalker.Option.SHOW_HIDDEN_FRAMES));

    private record Handover(CurrentLock.Frame frame, CompletableFuture<Void> end) { }

    private LaunchThreads() { }

    /** Makes a run include its calls of {@code bean}'s {@code @Async} methods, if it can launch. */
    static void followAsyncCalls(Object bean, GuardedMethods methods) {
        if (BatchBeans.REPOSITORY.isNull() || !(bean instanceof Advised proxy)
                || proxy.isFrozen()) {
            return;
        }
        for (Advisor advisor : proxy.getAdvisors()) {
            if (advisor instanceof AsyncAnnotationAdvisor async) {
                int at = proxy.indexOf(async);
                proxy.addAdvisor(at + 1, new DefaultPointcutAdvisor(async.getPointcut(),
                    (MethodInterceptor) LaunchThreads::receive));
                proxy.addAdvisor(at, new DefaultPointcutAdvisor(async.getPointcut(),
                    (MethodInterceptor) call -> send(call, methods)));
            }
        }
    }

    /**
     * Returns the run that gave this thread its task, or null. That is the run whose code hands off
     * the task. If the analysis could not track it, it is the run whose thread is in the method
     * that declares the task's lambda, or else the one whose class has the task's code.
     */
    static JobRun findOwner(Instance instance) {
        List<StackWalker.StackFrame> stack = STACK.walk(Stream::toList);
        // The outermost frame of the application. A request or a scheduler enters elsewhere.
        StackWalker.StackFrame task = stack.stream()
            .filter(frame -> !frame.getDeclaringClass().isHidden()
                && !LIBRARIES.matcher(frame.getClassName()).matches())
            .reduce((inner, outer) -> outer).orElse(stack.get(0));
        List<Predicate<JobRun>> criteria = List.of(
            run -> run.launches.handedOff().stream().anyMatch(it -> it.isOn(stack)),
            run -> Stream.of(run.thread.getStackTrace())
                .anyMatch(frame -> isLambdaOf(task, frame.getClassName(), frame.getMethodName())),
            run -> run.job.method().getDeclaringClass() == task.getDeclaringClass());
        for (Method job : instance.stoppedJobs) {
            if (stack.stream().anyMatch(frame ->
                    isLambdaOf(frame, job.getDeclaringClass().getName(), job.getName()))) {
                throw new CancellationException("not launching the Batch job, because the run of "
                    + ClassUtils.getQualifiedMethodName(job) + " lost its lock or was interrupted. "
                    + "To start another run, call that method from another bean");
            }
        }
        boolean isAmbiguous = false;
        for (Predicate<JobRun> criterion : criteria) {
            List<JobRun> owners = instance.runs.stream().filter(criterion).toList();
            if (owners.size() == 1) {
                return owners.get(0);
            }
            isAmbiguous |= !owners.isEmpty();
        }
        if (isAmbiguous || Stream.of(task.getDeclaringClass().getDeclaredMethods())
                .anyMatch(method -> method.isAnnotationPresent(RunOnce.class))) {
            LogFactory.getLog(RunOnce.class).error(task + " launches a Batch job that no @RunOnce "
                + "run protects. Launch it in the method, and give the launcher a task executor");
        }
        return null;
    }

    private static boolean isLambdaOf(StackWalker.StackFrame frame, String type, String method) {
        return frame.getClassName().equals(type)
            && frame.getMethodName().startsWith("lambda$" + method + "$");
    }

    private static boolean canLaunch(MethodInvocation call, GuardedMethods methods) {
        Class<?> type = AopProxyUtils.ultimateTargetClass(call.getThis());
        List<Field> launchers = new ArrayList<>();
        ReflectionUtils.doWithFields(type, launchers::add,
            field -> field.getType().getName().startsWith(BatchBeans.PACKAGE + "launch."));
        return !launchers.isEmpty() || methods.launchesOf(type, call.getMethod()).canLaunch();
    }

    private static Object send(MethodInvocation invocation, GuardedMethods methods)
            throws Throwable {
        JobRun run = CurrentLock.run();
        if (run == null || !canLaunch(invocation, methods)
                || methods.get(invocation.getThis(), invocation.getMethod())
                    instanceof ScheduledJob) {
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
