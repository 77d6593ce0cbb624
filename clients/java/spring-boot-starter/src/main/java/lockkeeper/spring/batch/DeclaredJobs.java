package lockkeeper.spring.batch;

import java.util.List;
import java.util.function.Function;
import java.util.stream.Stream;
import lockkeeper.spring.RunOnce;
import lockkeeper.spring.Takeover;

/** What a {@link RunOnce} method declares about Batch. {@code names} is null without a list. */
public record DeclaredJobs(String method, List<String> names, boolean areOptional,
        Takeover takeover) {
    /** Throws if the attributes are incomplete or contradict each other. */
    public static DeclaredJobs of(String method, RunOnce once, Function<String, String> values) {
        List<String> names = List.of(once.jobs()).equals(List.of("")) ? null
            : Stream.of(once.jobs()).map(values).toList();
        boolean needsChoice = once.takeOver() && names != null && !names.isEmpty();
        if (needsChoice && once.onTakeover() == Takeover.UNDECLARED) {
            throw new IllegalArgumentException("declare what a takeover does with " + names
                + ". Add onTakeover = Takeover.START_OVER if the job is idempotent or reads only "
                + "unprocessed items, as in WHERE NOT done, because a restart would skip some of "
                + "them. Add onTakeover = Takeover.RESUME if its input does not change, and derive "
                + "its parameters from CurrentLock.scheduledAt(), without a timestamp or a UUID");
        }
        if (!needsChoice && once.onTakeover() != Takeover.UNDECLARED) {
            throw new IllegalArgumentException("onTakeover requires takeOver = true and jobs");
        }
        return new DeclaredJobs(method, names, once.jobsAreOptional(), once.onTakeover());
    }

    List<String> listed() {
        return names == null ? List.of() : names;
    }
}
