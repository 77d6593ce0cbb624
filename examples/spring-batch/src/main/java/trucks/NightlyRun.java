package trucks;

import java.time.LocalDate;
import java.time.ZoneId;
import lockkeeper.spring.CurrentLock;
import lockkeeper.spring.RunOnce;
import lockkeeper.spring.Takeover;
import org.springframework.batch.core.job.Job;
import org.springframework.batch.core.job.JobExecutionException;
import org.springframework.batch.core.job.parameters.JobParametersBuilder;
import org.springframework.batch.core.launch.JobOperator;
import org.springframework.beans.factory.annotation.Value;
import org.springframework.scheduling.annotation.Scheduled;
import org.springframework.stereotype.Component;

/** Runs the job at one site for each scheduled time. */
@Component
class NightlyRun {
    private final JobOperator operator;
    private final Job job;
    private final ZoneId zone;

    NightlyRun(JobOperator operator, Job job, @Value("${trucks.zone}") ZoneId zone) {
        this.operator = operator;
        this.job = job;
        this.zone = zone;
    }

    /** The other site waits, and resumes the job from its checkpoint if this one stops. */
    @Scheduled(cron = "${trucks.cron}", zone = "${trucks.zone}")
    @RunOnce(value = "assign-trucks", jobs = "assignTrucks", takeOver = true,
            onTakeover = Takeover.RESUME)
    public void assignTrucks() throws JobExecutionException {
        operator.start(job, new JobParametersBuilder()
                .addLocalDate("day", LocalDate.ofInstant(CurrentLock.scheduledAt(), zone))
                .toJobParameters());
    }
}
