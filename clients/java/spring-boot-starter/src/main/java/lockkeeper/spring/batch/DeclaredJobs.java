package lockkeeper.spring.batch;

import java.util.List;
import java.util.function.Function;
import java.util.stream.Stream;
import lockkeeper.spring.RunOnce;
import lockkeeper.spring.Takeover;

/** What a {@link RunOnce} method declares about Batch. {@code names} is null without a list. */
public record DeclaredJobs(String method, List<String> names, boolean areOptional,
        Takeover takeover) {
    static final String CHOICES = "Add onTakeover = Takeover.START_OVER if the job is idempotent "
        + "or reads only unprocessed items, as in WHERE NOT done, because a restart would skip "
        + "some. Add onTakeover = Takeover.RESUME if its readers save their position in an input "
        + "that does not change, and derive its parameters from CurrentLock.scheduledAt()";

    /** Throws if the attributes are incomplete or contradict each other. */
    public static DeclaredJobs of(String method, RunOnce once, Function<String, String> values) {
        List<String> names = List.of(once.jobs()).equals(List.of("")) ? null
            : Stream.of(once.jobs()).map(values).toList();
        boolean hasJobs = names != null && !names.isEmpty();
        if (hasJobs && once.takeOver() && once.onTakeover() == Takeover.UNDECLARED) {
            throw new IllegalArgumentException("declare how " + names + " continues. " + CHOICES);
        }
        if (!hasJobs && once.onTakeover() != Takeover.UNDECLARED) {
            throw new IllegalArgumentException("onTakeover requires jobs");
        }
        return new DeclaredJobs(method, names, once.jobsAreOptional(), once.onTakeover());
    }

    List<String> listed() {
        return names == null ? List.of() : names;
    }
}
