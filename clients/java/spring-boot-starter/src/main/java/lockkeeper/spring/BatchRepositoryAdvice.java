package lockkeeper.spring;

import java.sql.SQLException;
import java.util.Set;
import org.aopalliance.intercept.MethodInvocation;
import org.springframework.aop.ProxyMethodInvocation;
import org.springframework.core.NestedExceptionUtils;
import org.springframework.dao.PessimisticLockingFailureException;

/**
 * Routes the calls of a job repository. Every launcher and step uses the repository, so this is the
 * one place that sees all executions, on any thread and in both generations of Spring Batch.
 */
final class BatchRepositoryAdvice {
    private static final String CREATE = "createJobExecution";
    /** The calls whose first two arguments identify a job instance. */
    private static final Set<String> BY_PARAMETERS = Set.of("getJobInstance",
        "getLastJobExecution", "isJobInstanceExists", "createJobInstance", CREATE);
    private static final Set<String> WRITES =
        Set.of("update", "updateExecutionContext", "add", "addAll", "createStepExecution");

    private BatchRepositoryAdvice() { }

    static Object outsideTransaction(MethodInvocation invocation) throws Throwable {
        String method = invocation.getMethod().getName();
        Object[] arguments = invocation.getArguments();
        if (WRITES.contains(method)) {
            Foreign subject = new Foreign(arguments[method.startsWith("create") ? 1 : 0]);
            BatchExecution execution = BatchExecution.of(subject);
            return execution == null ? invocation.proceed() : execution.write(invocation, subject);
        }
        JobRun run = BY_PARAMETERS.contains(method) && arguments.length > 1 ? CurrentLock.run()
            : null;
        if (run == null) {
            return invocation.proceed();
        }
        StackWalker.StackFrame caller = caller();
        if (!caller.getClassName().startsWith(BatchBeans.PACKAGE + "launch.")) {
            return invocation.proceed();
        }
        CurrentLock.checkAll();
        if (caller.getMethodName().equals("start") && run.isTakeover()) {
            // A start by name rejects an existing instance before it tries to launch it.
            return invocation.getMethod().getReturnType() == boolean.class ? false : null;
        }
        String name = arguments[0] instanceof String text ? text
            : new Foreign(arguments[0]).call("getJobName").toString();
        arguments[1] = run.batch.parametersFor(
            new Foreign(((ProxyMethodInvocation) invocation).getProxy()), name,
            new BatchParameters(new Foreign(arguments[1]))).all().value();
        Object result = invocation.proceed();
        if (method.equals(CREATE)) {
            run.batch.observe(new BatchRecord(new Foreign(result)));
        }
        return result;
    }

    /**
     * Batch creates executions in serializable transactions. Jobs that one scheduler would launch
     * in turn conflict there when several instances launch them at once.
     */
    static Object retrySerializable(MethodInvocation invocation) throws Throwable {
        if (!invocation.getMethod().getName().matches("(create|getLastJobExecution).*")
                || CurrentLock.run() == null) {
            return invocation.proceed();
        }
        Backoff backoff = new Backoff(CurrentLock.run().job.timeout());
        while (true) {
            try {
                return ((ProxyMethodInvocation) invocation).invocableClone().proceed();
            } catch (RuntimeException error) {
                boolean isRolledBack = error instanceof PessimisticLockingFailureException
                    || NestedExceptionUtils.getMostSpecificCause(error) instanceof SQLException sql
                        && "40001".equals(sql.getSQLState());
                if (!isRolledBack || !backoff.pause()) {
                    throw error;
                }
            }
        }
    }

    /** Marks an execution in the transaction that creates it, so that no crash separates them. */
    static Object insideTransaction(MethodInvocation invocation) throws Throwable {
        Object result = invocation.proceed();
        JobRun run = invocation.getMethod().getName().equals(CREATE) ? CurrentLock.run() : null;
        if (run != null) {
            new BatchRecord(new Foreign(result)).mark(run);
            new Foreign(invocation.getThis()).call("updateExecutionContext", result);
        }
        return result;
    }

    /** Tells a launcher's lookups from the application's, which must stay unchanged. */
    private static StackWalker.StackFrame caller() {
        return StackWalker.getInstance(StackWalker.Option.RETAIN_CLASS_REFERENCE).walk(frames ->
            frames.dropWhile(frame -> !isRepository(frame))
                .dropWhile(frame -> isRepository(frame) || frame.getClassName()
                    .matches("org\\.springframework\\.(aop|transaction)\\..*"))
                .findFirst().orElseThrow());
    }

    private static boolean isRepository(StackWalker.StackFrame frame) {
        return ((Class<?>) BatchBeans.REPOSITORY.value())
            .isAssignableFrom(frame.getDeclaringClass());
    }
}
