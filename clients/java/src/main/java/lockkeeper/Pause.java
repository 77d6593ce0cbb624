package lockkeeper;

import java.time.Instant;
import java.util.List;

/** A period in which a job starts no new run. {@code untilMs} is the first moment after it. */
record Pause(long fromMs, long untilMs) {
    /**
     * Throws if a pause prevents the run for {@code timeMs}. The servers tell that only to the
     * holder of the key's lock, so this is for a call that has found the lock busy.
     */
    static void check(String key, Response.Once record, long timeMs) {
        if (record.state() != Response.Once.REGISTERED && timeMs <= record.askedMs()) {
            return;
        }

        for (long moment : List.of(Math.max(timeMs, record.view().readAt().toEpochMilli()),
                timeMs)) {
            long end = endFrom(record.pauses(), moment);
            if (end > moment) {
                throw new JobPausedException("lock \"" + key + "\": not run: an operator has "
                    + "paused the job until " + Instant.ofEpochSecond(end / 1_000));
            }
        }
    }

    /** Returns the first moment from {@code ms} on that is outside the ordered {@code pauses}. */
    private static long endFrom(List<Pause> pauses, long ms) {
        long end = ms;
        for (Pause pause : pauses) {
            if (pause.fromMs <= end && end < pause.untilMs) {
                end = pause.untilMs;
            }
        }
        return end;
    }
}
