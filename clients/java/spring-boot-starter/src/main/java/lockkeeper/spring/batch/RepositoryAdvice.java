package lockkeeper.spring.batch;

import java.sql.SQLException;
import java.util.Set;
import java.util.stream.Stream;
import lockkeeper.spring.Takeover;
import lockkeeper.spring.batch.BatchApi.JobInfo;
import lockkeeper.spring.support.Backoff;
import lockkeeper.spring.support.Frame;
import org.aopalliance.intercept.MethodInterceptor;
import org.aopalliance.intercept.MethodInvocation;
import org.springframework.aop.ProxyMethodInvocation;
import org.springframework.batch.core.BatchStatus;
import org.springframework.batch.core.repository.JobRepository;
import org.springframework.core.NestedExceptionUtils;
import org.springframework.dao.PessimisticLockingFailureException;

/** Routes the calls of a job repository, which sees all executions on all threads. */
record RepositoryAdvice(BatchJobs jobs) implements MethodInterceptor {
    private static final BatchApi API = BatchApi.INSTANCE;
    private static final Set<String> WRITES =
        Set.of("update", "updateExecutionContext", "add", "addAll", "createStepExecution");

    @Override
    public Object invoke(MethodInvocation call) throws Throwable {
        String method = call.getMethod().getName();
        if (method.startsWith("createJob")) {
            return create(call);
        }
        Execution subject = subjectOf(call);
        LiveExecution live = LiveExecution.of(subject);
        live = live == null && isJobStart(call, subject) ? jobs.adopt(subject) : live;
        return live != null ? live.write(call, subject)
            : method.equals("getLastJobExecution") ? retrying(call, null) : call.proceed();
    }

    private Object create(MethodInvocation call) throws Throwable {
        JobInfo job = API.job(call.getArguments()[0], false);
        Launch launch = Launch.CURRENT.get();
        if (launch != null && launch.execution == null && launch.job.name().equals(job.name())) {
            Object result = retrying(call, null);
            launch.owner.observe(launch, API.execution(result));
            return result;
        }
        // This is a restart, or its launcher is not a bean.
        BatchRun owner = jobs.ownerOf(job.name());
        return owner == null ? call.proceed()
            : owner.launch(new Launch(owner, job, null, false), call);
    }

    /**
     * Batch creates executions in serializable transactions. Jobs that one scheduler would launch
     * in turn conflict there when several instances launch them at once.
     */
    static Object retrying(MethodInvocation call, Launch launch) throws Throwable {
        Backoff backoff = Frame.currentRun() == null ? null
            : new Backoff(Frame.currentRun().timeout());
        while (true) {
            try {
                return ((ProxyMethodInvocation) call).invocableClone().proceed();
            } catch (RuntimeException error) {
                boolean isRolledBack = error instanceof PessimisticLockingFailureException
                    || NestedExceptionUtils.getMostSpecificCause(error) instanceof SQLException sql
                        && "40001".equals(sql.getSQLState());
                if (!isRolledBack || backoff == null || launch != null && launch.execution != null
                        || !backoff.pause()) {
                    throw error;
                }
            }
        }
    }

    /** Stores a mark in the transaction of what it describes, so that no crash separates them. */
    static Object insideTransaction(MethodInvocation call) throws Throwable {
        Object result = call.proceed();
        JobRepository target = (JobRepository) call.getThis();
        Launch launch = Launch.CURRENT.get();
        if (call.getMethod().getName().equals("createJobExecution") && launch != null
                && launch.execution == null) {
            Execution created = API.execution(result);
            if (launch.isNextInstance && launch.owner.declared.takeover() == Takeover.START_OVER
                    && created.timeFor(launch.owner.run) != null) {
                throw BatchJobs.refuse(launch.job.name(), "its incrementer has repeated "
                    + created.job().parameters() + ", so it cannot start over");
            }
            created.mark(launch.owner.run, launch.obstacle);
            created.storeJobContext(target);
        }
        Execution subject = subjectOf(call);
        LiveExecution live = LiveExecution.of(subject);
        if (live != null && (isJobStart(call, subject) || live.findsObstacle(subject))) {
            subject.storeJobContext(target);
        }
        return result;
    }

    /** Returns the execution that a call writes, or null. */
    private static Execution subjectOf(MethodInvocation call) {
        return !WRITES.contains(call.getMethod().getName()) ? null : Stream.of(call.getArguments())
            .map(API::execution).filter(Execution.class::isInstance).findFirst().orElse(null);
    }

    private static boolean isJobStart(MethodInvocation call, Execution subject) {
        return subject != null && !subject.isStep() && subject.is(BatchStatus.STARTED)
            && call.getMethod().getName().equals("update");
    }
}
