package lockkeeper;

import java.util.Objects;
import java.util.stream.Stream;

/**
 * The work that runs under a session's locks. Changes require the session's lock. The list is
 * linked through its elements, so that {@link #interruptLost} needs neither that lock nor memory.
 */
final class Scopes {
    private volatile InterruptScope first;

    void add(InterruptScope scope) {
        scope.next = first;
        if (first != null) {
            first.previous = scope;
        }
        first = scope;
    }

    /** The scope keeps its link, because a concurrent traversal may have reached it. */
    void remove(InterruptScope scope) {
        if (scope.isRemoved) {
            return;
        }
        scope.isRemoved = true;
        scope.hold.watchers.remove(scope);
        if (scope.previous == null) {
            first = scope.next;
        } else {
            scope.previous.next = scope.next;
        }
        if (scope.next != null) {
            scope.next.previous = scope.previous;
        }
    }

    /** Removes the scopes that an error prevented from removing themselves. */
    void removeEnded() {
        for (InterruptScope scope = first; scope != null; scope = scope.next) {
            if (scope.hasEnded) {
                remove(scope);
            }
        }
    }

    boolean uses(Hold hold) {
        InterruptScope scope = first;
        while (scope != null && scope.hold != hold) {
            scope = scope.next;
        }
        return scope != null;
    }

    Stream<InterruptScope> stream() {
        return Stream.iterate(first, Objects::nonNull, scope -> scope.next);
    }

    /** Interrupts the work whose lock is lost. Returns false if the call must be repeated. */
    boolean interruptLost(boolean isSessionLost) {
        boolean isComplete = true;
        for (InterruptScope scope = first; scope != null; scope = scope.next) {
            if (isSessionLost || scope.hold.loss != null) {
                isComplete &= scope.tryFire();
            }
        }
        return isComplete;
    }
}
