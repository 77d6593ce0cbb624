package trucks;

import java.time.LocalDate;
import java.time.ZoneId;
import lockkeeper.Attempt;
import lockkeeper.Begun;
import lockkeeper.Lockkeeper;
import lockkeeper.OnceRequest;
import lockkeeper.Schedule;
import org.slf4j.Logger;
import org.slf4j.LoggerFactory;
import org.springframework.batch.core.BatchStatus;
import org.springframework.batch.core.job.Job;
import org.springframework.batch.core.job.JobExecution;
import org.springframework.batch.core.job.JobExecutionException;
import org.springframework.batch.core.job.parameters.JobParametersBuilder;
import org.springframework.batch.core.launch.JobOperator;
import org.springframework.beans.factory.annotation.Value;
import org.springframework.boot.CommandLineRunner;
import org.springframework.jdbc.core.simple.JdbcClient;
import org.springframework.stereotype.Component;

/** Runs the job at one site for each scheduled time. The other site waits for the result. */
@Component
class NightlyRun implements CommandLineRunner {
    private static final Logger LOG = LoggerFactory.getLogger(NightlyRun.class);

    private final OnceRequest nightly;
    private final ZoneId zone;
    private final Fence fence;
    private final JobOperator operator;
    private final Job job;
    private final JdbcClient jdbc;

    /** The result, which Lockkeeper stores as JSON for the other site. */
    record Summary(long trucks) { }

    NightlyRun(Lockkeeper client, Fence fence, JobOperator operator, Job job, JdbcClient jdbc,
            @Value("${trucks.schedule}") String schedule, @Value("${trucks.zone}") ZoneId zone) {
        // Repeating an interrupted run is safe, because the job skips assigned trucks.
        this.nightly = client.once("assign-trucks")
                .schedule(Schedule.parse(schedule, zone))
                .repeatInterrupted();
        this.zone = zone;
        this.fence = fence;
        this.operator = operator;
        this.job = job;
        this.jdbc = jdbc;
    }

    @Override
    public void run(String... args) throws InterruptedException, JobExecutionException {
        try (Begun<Summary> begun = nightly.begin(Summary.class)) {
            if (begun instanceof Begun.Done<Summary> done) {
                LOG.info("An earlier run has already assigned {} trucks", done.result().trucks());
            } else {
                // With repeatInterrupted(), the state is never Begun.Interrupted.
                complete(((Begun.Now<Summary>) begun).attempt());
            }
        }
    }

    /** If this method throws, the run is interrupted, and the next caller resumes it. */
    private void complete(Attempt<Summary> attempt)
            throws InterruptedException, JobExecutionException {
        if (!attempt.earlierAttempts().isEmpty()) {
            LOG.warn("Resuming after interrupted attempts {}", attempt.earlierAttempts());
        }
        // A late start or a retry must work on the same date as the first attempt.
        LocalDate day = LocalDate.ofInstant(attempt.scheduledAt().orElseThrow(), zone);
        Summary summary = attempt.call(lease -> assignTrucks(day, lease.token()));
        attempt.done(summary);
        LOG.info("Completed the run for {} with {} trucks", day, summary.trucks());
    }

    private Summary assignTrucks(LocalDate day, long token) throws JobExecutionException {
        // Commit the token before the job reads. Otherwise, the previous holder could still
        // commit a chunk for trucks that the reader has already seen as unassigned.
        fence.check(token);
        JobExecution execution = operator.start(job, new JobParametersBuilder()
                .addLocalDate("day", day)
                .addLong("token", token)
                .toJobParameters());
        // Spring Batch reports a failed job in its status, and throws no exception.
        if (execution.getStatus() != BatchStatus.COMPLETED) {
            throw new JobExecutionException("the job ended with status " + execution.getStatus());
        }
        return new Summary(jdbc.sql("SELECT count(*) FROM assignments WHERE day = ?")
                .param(day).query(Long.class).single());
    }
}
