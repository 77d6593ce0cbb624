package lockkeeper.spring;

import java.time.Instant;
import java.time.LocalDateTime;
import java.time.ZoneId;
import java.util.List;
import java.util.Map;

/**
 * A job execution or step execution of Spring Batch. The execution context of a job has a mark that
 * names the run. A restart inherits that context, so the mark also names the execution.
 */
record BatchRecord(Foreign execution) {
    // These keys are stored in the job repository.
    private static final String KEY = "lockkeeper.key";
    private static final String TIME = "lockkeeper.time";
    private static final String TOKEN = "lockkeeper.token";
    private static final String EXECUTION = "lockkeeper.execution";

    void mark(JobRun run) {
        Map.of(KEY, run.job.name(), TIME, run.time, TOKEN, run.lease.token(), EXECUTION, id())
            .forEach((key, value) -> context().call("putString", key, value.toString()));
    }

    /** Returns the scheduled time for which {@code run}'s key ran this instance, or null. */
    Instant timeFor(JobRun run) {
        return text(KEY).equals(run.job.name()) ? Instant.parse(text(TIME)) : null;
    }

    boolean wasStartedBefore(JobRun run) {
        return timeFor(run) != null && text(EXECUTION).equals(id().toString())
            && Long.parseLong(text(TOKEN)) < run.lease.token();
    }

    Object id() {
        return execution.call("getId").value();
    }

    String jobName() {
        return execution.call("getJobInstance").call("getJobName").toString();
    }

    BatchParameters parameters() {
        return new BatchParameters(execution.call("getJobParameters"));
    }

    /** Identifies the job instance. The in-memory repository gives all instances the same ID. */
    Object instance() {
        return parameters().instanceOf(jobName());
    }

    /** Batch stores local times, so this assumes that the execution started in this time zone. */
    Instant createdAt() {
        return ((LocalDateTime) execution.call("getCreateTime").value())
            .atZone(ZoneId.systemDefault()).toInstant();
    }

    List<BatchRecord> steps() {
        return execution.call("getStepExecutions").list().stream().map(BatchRecord::new).toList();
    }

    boolean is(String status) {
        return execution.call("getStatus").toString().equals(status);
    }

    boolean isRunning() {
        return (Boolean) execution.call("getStatus").call("isRunning").value();
    }

    /** Uses FAILED, because Batch 6 omits the version check of steps whose job is STOPPED. */
    void fail(String reason) {
        execution.call("setStatus", execution.call("getStatus").field("FAILED"));
        execution.call("setExitStatus",
            execution.call("getExitStatus").field("FAILED").call("addExitDescription", reason));
        execution.call("setEndTime", LocalDateTime.now());
    }

    Foreign context() {
        return execution.call("getExecutionContext");
    }

    @Override
    public String toString() {
        return "execution " + id() + " of the Batch job " + jobName() + " ("
            + execution.call("getStatus") + ")";
    }

    private String text(String key) {
        return context().call("getString", key, "").toString();
    }
}
