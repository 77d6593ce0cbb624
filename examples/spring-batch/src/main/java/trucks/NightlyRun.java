package trucks;

import java.time.LocalDate;
import java.time.ZoneId;
import lockkeeper.spring.CurrentLock;
import lockkeeper.spring.RunOnce;
import org.springframework.batch.core.BatchStatus;
import org.springframework.batch.core.job.Job;
import org.springframework.batch.core.job.JobExecutionException;
import org.springframework.batch.core.job.parameters.JobParametersBuilder;
import org.springframework.batch.core.launch.JobOperator;
import org.springframework.beans.factory.annotation.Value;
import org.springframework.boot.context.event.ApplicationReadyEvent;
import org.springframework.context.event.EventListener;
import org.springframework.scheduling.annotation.Scheduled;
import org.springframework.stereotype.Component;

/** Runs the job at one site for each scheduled time. */
@Component
class NightlyRun {
    private final Fence fence;
    private final JobOperator operator;
    private final Job job;
    private final ZoneId zone;

    NightlyRun(Fence fence, JobOperator operator, Job job, @Value("${trucks.zone}") ZoneId zone) {
        this.fence = fence;
        this.operator = operator;
        this.job = job;
        this.zone = zone;
    }

    /**
     * Taking over is safe, because the job skips assigned trucks. The call at startup runs the
     * latest scheduled time if no site has completed it.
     */
    @Scheduled(cron = "${trucks.cron}", zone = "${trucks.zone}")
    @EventListener(ApplicationReadyEvent.class)
    @RunOnce(value = "assign-trucks", takeOver = true)
    public void assignTrucks() throws JobExecutionException {
        // Commit the token before the job reads. Otherwise, the previous holder could still
        // commit a chunk for trucks that the reader has already seen as unassigned.
        fence.check(CurrentLock.token());
        BatchStatus status = operator.start(job, new JobParametersBuilder()
                .addLocalDate("day", LocalDate.ofInstant(CurrentLock.scheduledAt(), zone))
                .addLong("token", CurrentLock.token())
                .toJobParameters()).getStatus();
        // Spring Batch reports a failed job in its status, and throws no exception.
        if (status != BatchStatus.COMPLETED) {
            throw new JobExecutionException("the job ended with status " + status);
        }
    }
}
