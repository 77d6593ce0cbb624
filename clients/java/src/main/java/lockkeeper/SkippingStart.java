package lockkeeper;

import java.util.concurrent.TimeUnit;

/**
 * Starts a scheduled job without queueing behind a run. A busy lock alone does not show that the
 * job will run: its holder may be an earlier run, or may die before it records a start.
 *
 * @param scheduledMs the call's scheduled time
 * @param start makes one call that does not queue
 */
record SkippingStart(LockRequest lock, long scheduledMs, long timeout, Start start) {
    interface Start {
        Begun<Void> call() throws InterruptedException;
    }

    /** Returns {@link Begun.Done} if the scheduled time is running elsewhere. */
    Begun<Void> await() throws InterruptedException {
        long first = System.nanoTime();
        for (int round = 1;; round++) {
            LockkeeperException failure;
            try {
                return start.call();
            } catch (LockBusyException | UnavailableException error) {
                failure = error;
            }
            Response.Once record = failure instanceof LockBusyException ? read() : null;
            boolean isRunning = record != null && record.state() == Response.Once.RUNNING;
            if (record != null && record.scheduledMs() == scheduledMs
                    && (isRunning || record.isDone())) {
                return new Begun.Done<>(null);
            }
            if (record != null) {
                Pause.check(lock.name(), record, scheduledMs);
            }

            long left = timeout - (System.nanoTime() - first);
            if (isRunning || left <= 0) {
                throw failure;
            }
            TimeUnit.NANOSECONDS.sleep(Math.min(left, Waits.backoff(round)));
        }
    }

    private Response.Once read() throws InterruptedException {
        try {
            return lock.record(Waits.FOREVER);
        } catch (UnavailableException | LockLostException unknown) {
            return null;
        }
    }
}
