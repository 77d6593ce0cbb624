package lockkeeper;

import java.util.concurrent.Future;

/** Reports a grant as lost after a time. That interrupts its work, and does not release it. */
final class HoldLimit {
    private HoldLimit() { }

    static void start(Hold hold, long nanos) {
        long end = System.nanoTime() + nanos;
        Session session = hold.session;
        Background.executeInternal(() -> {
            Future<?> timer = Background.schedule(end - System.nanoTime(),
                () -> session.update(() -> stop(hold)));
            Runnable cancel = () -> timer.cancel(false);
            session.watch(hold, status -> {
                // The limit still applies to the other handles of a re-entered lock.
                boolean isLast = hold.grant.handles.size() <= (hold.grant.handles.contains(hold)
                    ? 1 : 0);
                if (status.loss() != null && isLast) {
                    Background.executeInternal(cancel);
                }
            });
        });
    }

    private static void stop(Hold first) {
        for (Hold hold : first.grant.handles) {
            if (!hold.isEnding && !hold.isStopped) {
                hold.grant.isOverLimit = true;
                hold.session.holds.stop(hold);
                hold.session.log(System.Logger.Level.WARNING, hold.name
                    + " has passed its hold limit, and is released when its work ends");
            }
        }
    }
}
