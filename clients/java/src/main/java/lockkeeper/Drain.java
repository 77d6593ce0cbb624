package lockkeeper;

import java.util.Arrays;
import java.util.HashSet;
import java.util.List;
import java.util.Set;
import java.util.stream.Stream;

/**
 * Decides which locks a closing client releases, and how long it waits for the others. The session
 * is renewed during the wait. The session's lock guards this class.
 */
final class Drain {
    private final Session session;
    /** The threads that wait for the close. Waiting for their work would be a deadlock. */
    private final Set<Thread> closers = new HashSet<>();
    /** The locks of interrupted leaders, which are released when their work has ended. */
    private final Set<Hold> resigning = new HashSet<>();
    private volatile long endsAt = Long.MAX_VALUE;

    Drain(Session session) {
        this.session = session;
    }

    /** Whether the thread is in {@code System.exit}, where it waits for the shutdown hooks. */
    static boolean isExiting(Thread thread) {
        return Arrays.stream(thread.getStackTrace()).anyMatch(frame ->
            frame.getClassName().equals("java.lang.Shutdown")
                && frame.getMethodName().equals("exit"));
    }

    /** Does not require the session's lock. */
    boolean hasStarted() {
        return endsAt != Long.MAX_VALUE;
    }

    /** Returns when the session is left to expire. */
    long endsAt() {
        return endsAt;
    }

    /** Starts or joins the drain, and releases the locks that only closing threads use. */
    void join(List<Thread> threads) {
        closers.addAll(threads);
        endWithin(session.settings.ttl());
        session.calls.cancelAcquires(Failure.CLOSED);
        Set<Hold> own = new HashSet<>();
        session.holds.handles().stream()
            .filter(hold -> !hold.isShared && closers.contains(hold.owner)).forEach(own::add);
        session.scopes.stream().filter(scope -> closers.contains(scope.thread()))
            .forEach(scope -> own.add(scope.hold));
        otherWork().forEach(scope -> {
            own.remove(scope.hold);
            if (scope.isLeader && scope.hold.loss == null) {
                resigning.add(scope.hold);
                session.holds.end(scope.hold, LossReason.RELEASED);
            }
        });
        own.stream().filter(hold -> hold.loss == null)
            .forEach(hold -> session.sendRelease(hold, null));
    }

    /** Returns the threads that have acquired a lock or run work under one. */
    List<Thread> users() {
        return Stream.concat(session.holds.owners(), otherWork().map(InterruptScope::thread))
            .distinct().toList();
    }

    void workEnded(Hold hold) {
        if (resigning.remove(hold)) {
            session.sendRelease(hold, null);
        }
    }

    /** Returns whether the session can end. With no lock in use, the connect timeout applies. */
    boolean advance() {
        if (!hasStarted() || session.holds.hasHandles() || otherWork().findAny().isPresent()) {
            return false;
        }
        endWithin(session.settings.connectTimeout());
        return session.calls.isIdle();
    }

    private Stream<InterruptScope> otherWork() {
        return session.scopes.stream().filter(scope -> !closers.contains(scope.thread()));
    }

    private void endWithin(long timeout) {
        endsAt = Math.min(endsAt, session.now() + timeout);
        session.wakeBy(endsAt);
    }
}
