package lockkeeper.spring.batch;

import java.time.LocalDateTime;
import java.util.List;
import java.util.Map;
import java.util.stream.Collectors;
import java.util.stream.Stream;
import org.springframework.batch.core.BatchStatus;
import org.springframework.batch.core.ExitStatus;
import org.springframework.batch.core.job.Job;
import org.springframework.batch.core.job.JobExecution;
import org.springframework.batch.core.job.JobInstance;
import org.springframework.batch.core.job.parameters.JobParameter;
import org.springframework.batch.core.job.parameters.JobParameters;
import org.springframework.batch.core.job.parameters.JobParametersBuilder;
import org.springframework.batch.core.repository.JobRepository;
import org.springframework.batch.core.scope.context.JobSynchronizationManager;
import org.springframework.batch.core.scope.context.StepSynchronizationManager;
import org.springframework.batch.core.step.StepExecution;

/** Calls Spring Batch 6. */
final class Batch6 implements BatchApi {
    @Override
    public Class<?> jobType() {
        return Job.class;
    }

    @Override
    @SuppressWarnings("removal")
    public boolean isLauncher(Object bean) {
        return bean instanceof org.springframework.batch.core.launch.JobLauncher;
    }

    @Override
    public JobInfo job(Object value, boolean isStart) {
        if (value instanceof Job job) {
            return new JobInfo(job.getName(), job.isRestartable(),
                isStart && job.getJobParametersIncrementer() != null);
        }
        Object name = value instanceof JobInstance instance ? instance.getJobName() : value;
        return name instanceof String text ? new JobInfo(text, true, false) : null;
    }

    @Override
    public Execution execution(Object value) {
        return value instanceof StepExecution step ? new Part(step.getJobExecution(), step)
            : value instanceof JobExecution job ? new Part(job, null) : null;
    }

    @Override
    public Execution current() {
        var step = StepSynchronizationManager.getContext();
        var job = JobSynchronizationManager.getContext();
        return execution(step != null ? step.getStepExecution()
            : job != null ? job.getJobExecution() : null);
    }

    @Override
    public Object with(Object parameters, String name, String value) {
        return new JobParametersBuilder((JobParameters) parameters).addString(name, value)
            .toJobParameters();
    }

    /** The equality of a parameter ignores its value. */
    @Override
    public Map<String, ?> identifying(Object parameters) {
        return ((JobParameters) parameters).getIdentifyingParameters().stream()
            .collect(Collectors.toMap(JobParameter::name, JobParameter::value));
    }

    @Override
    public Execution last(JobRepository repository, String job, Object parameters) {
        return execution(repository.getLastJobExecution(job, (JobParameters) parameters));
    }

    @Override
    public Stream<Execution> recent(JobRepository repository, String job, int offset, int count) {
        return repository.getJobInstances(job, offset, count).stream()
            .map(instance -> execution(repository.getLastJobExecution(instance)));
    }

    /** {@code step} is null for the job itself. */
    private record Part(JobExecution whole, StepExecution step) implements Execution {
        @Override
        public Origin job() {
            return new Origin(whole, whole.getJobInstance().getJobName(), whole.getJobParameters(),
                whole.getCreateTime());
        }

        @Override
        public State state() {
            return isStep() ? new State(step.getId(), step.getStatus(), step.getEndTime() != null,
                    step.getReadCount() > 0)
                : new State(whole.getId(), whole.getStatus(), whole.getEndTime() != null, false);
        }

        @Override
        public boolean isStep() {
            return step != null;
        }

        @Override
        public List<Execution> steps() {
            return whole.getStepExecutions().stream().<Execution>map(it -> new Part(whole, it))
                .toList();
        }

        @Override
        public List<Throwable> failures() {
            return whole.getAllFailureExceptions();
        }

        @Override
        public String get(String key) {
            return whole.getExecutionContext().getString(key, "");
        }

        @Override
        public void put(String key, String value) {
            whole.getExecutionContext().putString(key, value);
        }

        @Override
        public void fail(ExitStatus exit) {
            if (isStep()) {
                step.setStatus(BatchStatus.FAILED);
                step.setExitStatus(exit);
                step.setEndTime(LocalDateTime.now());
            } else {
                whole.setStatus(BatchStatus.FAILED);
                whole.setExitStatus(exit);
                whole.setEndTime(LocalDateTime.now());
            }
        }

        @Override
        public void terminate() {
            step.setTerminateOnly();
        }

        @Override
        public void store(JobRepository repository) {
            if (isStep()) {
                repository.update(step);
            } else {
                repository.update(whole);
            }
        }

        @Override
        public void storeJobContext(JobRepository repository) {
            repository.updateExecutionContext(whole);
        }
    }
}
