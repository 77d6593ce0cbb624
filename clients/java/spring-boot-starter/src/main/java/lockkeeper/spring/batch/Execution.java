package lockkeeper.spring.batch;

import java.time.Instant;
import java.time.LocalDateTime;
import java.util.List;
import java.util.Map;
import lockkeeper.spring.support.Run;
import org.springframework.batch.core.BatchStatus;
import org.springframework.batch.core.ExitStatus;
import org.springframework.batch.core.repository.JobRepository;

/**
 * A job execution or step execution of Spring Batch. The execution context of a job has a mark that
 * names the run. A restart inherits that context, so the mark also names the execution.
 */
interface Execution {
    // These keys are stored in the job repository.
    String KEY = "lockkeeper.key";
    String TIME = "lockkeeper.time";
    String TOKEN = "lockkeeper.token";
    String EXECUTION = "lockkeeper.execution";
    /** Says why the execution cannot be resumed, or is empty. */
    String OBSTACLE = "lockkeeper.obstacle";

    /** What does not change in a job execution. {@code execution} is Batch's object. */
    record Origin(Object execution, String name, Object parameters, LocalDateTime createdAt) { }

    /** The changing state of this job or step, at one moment. */
    record State(Long id, BatchStatus status, boolean hasEndTime, boolean hasItems) { }

    Origin job();

    State state();

    boolean isStep();

    List<Execution> steps();

    List<Throwable> failures();

    /** Reads the job's execution context. A missing entry is empty. */
    String get(String key);

    void put(String key, String value);

    /** Uses FAILED, because Batch 6 omits the version check of steps whose job is STOPPED. */
    void fail(ExitStatus exit);

    /** Asks a step to stop after its chunk. */
    void terminate();

    void store(JobRepository repository);

    void storeJobContext(JobRepository repository);

    default void mark(Run run, String obstacle) {
        Map.of(KEY, run.key(), TIME, run.time(), TOKEN, run.lease().token(), EXECUTION,
            state().id(), OBSTACLE, obstacle).forEach((key, value) -> put(key, value.toString()));
    }

    /** Returns the scheduled time for which {@code run}'s key ran this instance, or null. */
    default Instant timeFor(Run run) {
        return get(KEY).equals(run.key()) ? Instant.parse(get(TIME)) : null;
    }

    default boolean wasStartedBefore(Run run) {
        return timeFor(run) != null && get(EXECUTION).equals(state().id().toString())
            && Long.parseLong(get(TOKEN)) < run.lease().token();
    }

    /** Identifies the job instance. The in-memory repository gives all instances the same ID. */
    default Object instance() {
        return instance(job().name, job().parameters);
    }

    static Object instance(String job, Object parameters) {
        return List.of(job, BatchApi.INSTANCE.identifying(parameters));
    }

    default boolean is(BatchStatus status) {
        return state().status == status;
    }

    default boolean isRunning() {
        return state().status.isRunning();
    }

    default String describe() {
        return "execution " + state().id + " of the Batch job " + job().name + " ("
            + state().status + ")";
    }
}
