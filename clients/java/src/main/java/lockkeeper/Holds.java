package lockkeeper;

import java.util.HashMap;
import java.util.HashSet;
import java.util.List;
import java.util.Map;
import java.util.Set;

/** A session's granted locks. The session's lock guards this class. */
final class Holds {
    private final Session session;
    /** The grants by the number of each handle, until the server has confirmed its release. */
    private final Map<Long, Hold.Grant> grants = new HashMap<>();
    private final Set<Hold.Grant> revoked = new HashSet<>();
    private boolean isSessionRevoked;

    Holds(Session session) {
        this.session = session;
    }

    Hold add(Call call, long token) {
        Hold.Grant grant = call.hold == null ? new Hold.Grant(call.id) : call.hold.grant;
        Hold hold = new Hold(session, call, token, grant);
        hold.loss = grant.loss;
        if (grant.loss == null) {
            grant.handles.add(hold);
            grants.put(grant.number, grant);
            grants.put(hold.number, grant);
            if (call.isRevoked || grant.isRevoked) {
                revoke(hold.number);
            }
        }
        return hold;
    }

    /** Ends a handle locally and notifies its watchers. */
    void end(Hold hold, LossReason reason) {
        if (hold.loss == null) {
            hold.loss = reason;
            hold.grant.handles.remove(hold);
            publish(hold);
            hold.watchers.clear();
        }
    }

    /** Handles the response to the release of a handle. */
    void released(Hold hold) {
        Hold.Grant grant = hold.grant;
        if (hold.number != grant.number) {
            grants.remove(hold.number);
        }
        if (grant.handles.isEmpty()) {
            grants.remove(grant.number);
            revoked.remove(grant);
        }
    }

    /** Ends all handles of the grant that {@code number} belongs to. */
    void lose(long number, LossReason reason) {
        Hold.Grant grant = grants.remove(number);
        if (grant == null) {
            return;
        }
        grant.loss = reason;
        grants.remove(grant.number);
        revoked.remove(grant);
        for (Hold hold : List.copyOf(grant.handles)) {
            grants.remove(hold.number);
            end(hold, reason);
        }
    }

    void loseAll(LossReason reason) {
        List.copyOf(grants.keySet()).forEach(number -> lose(number, reason));
    }

    /** Ends the grants with a handle that the server no longer lists. */
    void retain(Set<Long> listed) {
        handles().stream().filter(hold -> !listed.contains(hold.number))
            .forEach(hold -> lose(hold.number, LossReason.FORCED));
    }

    /** Marks a grant as revoked, or the whole session if {@code number} is 0. */
    void revoke(long number) {
        Hold.Grant grant = grants.get(number);
        if (number == 0) {
            isSessionRevoked = true;
            publishAll();
        } else if (grant != null) {
            grant.isRevoked = true;
            revoked.add(grant);
            grant.handles.forEach(this::publish);
        }
    }

    boolean isRevoked(Hold hold) {
        return isSessionRevoked || hold.grant.isRevoked;
    }

    /** Whether a revocation is pending. The servers then confirm no heartbeats. */
    boolean isAnyRevoked() {
        return isSessionRevoked || !revoked.isEmpty();
    }

    List<Hold> withUnclaimedAttempts() {
        return handles().stream().filter(hold -> hold.hasUnclaimedAttempt).toList();
    }

    void publishAll() {
        handles().forEach(this::publish);
    }

    private List<Hold> handles() {
        return grants.values().stream().distinct().flatMap(it -> it.handles.stream()).toList();
    }

    private void publish(Hold hold) {
        if (!hold.watchers.isEmpty()) {
            Hold.Status status = session.snapshot(hold);
            hold.watchers.forEach(watcher -> watcher.changed(status));
        }
    }
}
