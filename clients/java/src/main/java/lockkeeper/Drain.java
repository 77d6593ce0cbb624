package lockkeeper;

import java.util.HashSet;
import java.util.List;
import java.util.Set;
import java.util.stream.Collectors;
import java.util.stream.Stream;

/**
 * Decides which locks a closing client releases, and how long it waits for the others. The session
 * is renewed during the wait. The session's lock guards this class.
 */
final class Drain {
    private record Use(Hold hold, Thread thread) { }

    private static final int NAMES_MAX = 10;

    private final Session session;
    /** The threads that wait for the close. Waiting for their work would be a deadlock. */
    private final Set<Thread> closers = new HashSet<>();
    /** The work that the drain has interrupted. Its thread no longer relies on that lock. */
    private final Set<Use> interrupted = new HashSet<>();
    private volatile long endsAt = Long.MAX_VALUE;
    private boolean hasTimedOut;

    Drain(Session session) {
        this.session = session;
    }

    /** Does not require the session's lock. */
    boolean hasStarted() {
        return endsAt != Long.MAX_VALUE;
    }

    /** Returns when the wait ends, or when the session ends after {@link #timeOut}. */
    long endsAt() {
        return endsAt;
    }

    /** Starts or joins the drain, and releases the locks that only closing threads use. */
    void join(List<Thread> threads) {
        closers.addAll(threads);
        endWithin(session.settings.ttl());
        session.calls.cancelAcquires(Failure.CLOSED);
        sweep();
    }

    /** Makes the session's thread call {@link #sweep} if the drain has started. */
    void wake() {
        if (hasStarted()) {
            session.wake();
        }
    }

    /** Interrupts all work outside run-once jobs, and releases the locks that no thread needs. */
    void sweep() {
        Set<Thread> jobs = jobThreads();
        Set<Hold> spared = otherWork().filter(scope -> jobs.contains(scope.thread()))
            .map(scope -> scope.hold).collect(Collectors.toSet());
        otherWork().filter(scope -> !spared.contains(scope.hold)).forEach(scope -> {
            interrupted.add(new Use(scope.hold, scope.thread()));
            session.holds.stop(scope.hold);
        });
        Set<Hold> busy = otherWork().map(scope -> scope.hold).collect(Collectors.toSet());
        for (Hold hold : session.holds.handles()) {
            if (busy.contains(hold) || !hold.isReleaseDue && !isUnused(hold)) {
                continue;
            }
            // A concurrent first check() either sees the stop, or is seen by the second test.
            session.holds.stop(hold);
            if (hold.isReleaseDue || isUnused(hold)) {
                session.sendRelease(hold, null);
            }
        }
    }

    /** Whether work may start. During the drain, only that of a run-once job may. */
    boolean admits(InterruptScope scope) {
        return !hasStarted() || scope.hold.isOnce || jobThreads().contains(scope.thread());
    }

    /** Reports the open locks as lost. A job can still record its outcome until they expire. */
    void timeOut() {
        session.holds.handles().forEach(session.holds::stop);
        // The closing threads resume, and may use their locks again.
        closers.clear();
        hasTimedOut = true;
        endsAt = session.now() + session.settings.ttl();
    }

    /** Whether the session must no longer be renewed. */
    boolean hasTimedOut() {
        return hasTimedOut;
    }

    /** Returns the threads that the drain may be waiting for. */
    List<Thread> users() {
        Stream<Thread> holders = session.holds.handles().stream()
            .flatMap(hold -> Stream.of(hold.owner, hold.user.get()));
        return Stream.concat(holders, otherWork().map(InterruptScope::thread))
            .filter(thread -> thread != null && !closers.contains(thread)).distinct().toList();
    }

    /** Lists the open locks for a log message. */
    String openNames() {
        List<String> names =
            session.holds.handles().stream().map(hold -> hold.name).distinct().sorted().toList();
        return names.stream().limit(NAMES_MAX).collect(Collectors.joining(", "))
            + (names.size() > NAMES_MAX ? " and " + (names.size() - NAMES_MAX) + " more" : "");
    }

    /** Returns whether the session can end. With no lock in use, the connect timeout applies. */
    boolean advance() {
        if (!hasStarted() || session.holds.hasHandles() || otherWork().findAny().isPresent()) {
            return false;
        }
        endWithin(session.settings.connectTimeout());
        return session.calls.isIdle();
    }

    private boolean isUnused(Hold hold) {
        Thread user = hold.user.get();
        return !hold.isShared && hasLeft(hold, hold.owner) && (user == null || hasLeft(hold, user));
    }

    private boolean hasLeft(Hold hold, Thread thread) {
        return closers.contains(thread) || interrupted.contains(new Use(hold, thread));
    }

    private Set<Thread> jobThreads() {
        return Stream.concat(
            session.holds.handles().stream().filter(hold -> hold.isOnce).map(hold -> hold.owner),
            otherWork().filter(scope -> scope.hold.isOnce).map(InterruptScope::thread))
            .collect(Collectors.toSet());
    }

    private Stream<InterruptScope> otherWork() {
        return session.scopes.stream().filter(scope -> !closers.contains(scope.thread()));
    }

    private void endWithin(long timeout) {
        endsAt = Math.min(endsAt, session.now() + timeout);
        session.wakeBy(endsAt);
    }
}
