package lockkeeper.spring.batch;

import java.util.Map;
import java.util.stream.Stream;
import org.springframework.batch.core.repository.JobRepository;
import org.springframework.beans.BeanUtils;
import org.springframework.util.ClassUtils;

/**
 * The calls whose types differ between Spring Batch 5 and 6. Each implementation is compiled
 * against its own generation; that of Batch 5 is in {@code src/boot3}.
 */
interface BatchApi {
    /** Null without Spring Batch. */
    BatchApi INSTANCE = load();

    /** {@code isIncremented} means that a launch replaces the caller's parameters. */
    record JobInfo(String name, boolean isRestartable, boolean isIncremented) { }

    Class<?> jobType();

    boolean isLauncher(Object bean);

    /** Describes a job, a job instance or a job's name, and returns null for anything else. */
    JobInfo job(Object value, boolean isStart);

    /** Wraps a job execution or a step execution, and returns null for anything else. */
    Execution execution(Object value);

    /** Returns the execution of the thread's step or job, or null. */
    Execution current();

    Object with(Object parameters, String name, String value);

    /** Returns the parameters that identify a job instance. */
    Map<String, ?> identifying(Object parameters);

    /** Returns the last execution of an instance, or null. */
    Execution last(JobRepository repository, String job, Object parameters);

    /** Returns the last executions of a page of instances, newest first. Some may be null. */
    Stream<Execution> recent(JobRepository repository, String job, int offset, int count);

    private static BatchApi load() {
        ClassLoader loader = BatchApi.class.getClassLoader();
        String name = ClassUtils.isPresent("org.springframework.batch.core.Job", loader) ? "Batch5"
            : ClassUtils.isPresent("org.springframework.batch.core.job.Job", loader) ? "Batch6"
            : "";
        return name.isEmpty() ? null : (BatchApi) BeanUtils.instantiateClass(
            ClassUtils.resolveClassName(BatchApi.class.getPackageName() + "." + name, loader));
    }
}
