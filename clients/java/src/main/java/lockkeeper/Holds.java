package lockkeeper;

import java.util.ArrayList;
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
    /** The lost handles that the application has closed while work still ran under them. */
    private final List<Hold> lostInUse = new ArrayList<>(0);
    private volatile boolean isSessionRevoked;

    Holds(Session session) {
        this.session = session;
    }

    Hold add(Call call, long token) {
        Hold.Grant grant = call.hold == null ? new Hold.Grant(call.id) : call.hold.grant;
        Hold hold = new Hold(session, call, token, grant);
        hold.loss = grant.loss;
        hold.isStopped = grant.isOverLimit;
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
        }
        publish(hold);
        hold.watchers.clear();
        hold.grant.handles.remove(hold);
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
        Hold.Grant grant = grants.get(number);
        if (grant == null) {
            return;
        }
        grant.loss = reason;
        List<Hold> handles = List.copyOf(grant.handles);
        // The grant is removed last, so that the call can be repeated after an error.
        for (Hold hold : handles) {
            end(hold, reason);
        }
        for (Hold hold : handles) {
            grants.remove(hold.number);
        }
        grants.remove(number);
        grants.remove(grant.number);
        revoked.remove(grant);
    }

    /** Lets a gateway remove what remains of a lost lock, once no work runs under the handle. */
    void acknowledgeLoss(Hold hold) {
        if (session.scopes.uses(hold)) {
            lostInUse.add(hold);
            session.releaseLater(hold);
        } else if (session.phase() == Session.Phase.OPEN) {
            byte[] cancel = Requests.cancel(hold.number, false);
            session.calls.add(new Call(Call.Kind.CANCEL, cancel, null));
        }
    }

    /** Repeats the acknowledgements that had to wait for work. */
    void acknowledgeLosses() {
        for (int left = lostInUse.size(); left > 0; left--) {
            acknowledgeLoss(lostInUse.remove(0));
        }
    }

    /** Uses no lambda, directly or indirectly. See {@link Background#bind}. */
    void loseAll(LossReason reason) {
        for (long number : List.copyOf(grants.keySet())) {
            lose(number, reason);
        }
    }

    /** Reports a handle as lost, which interrupts its work, but keeps the lock. */
    void stop(Hold hold) {
        if (!hold.isStopped) {
            hold.isStopped = true;
            publish(hold);
        }
    }

    /** Reports a handle as released, before a request is sent that may release it. */
    void beginEnding(Hold hold) {
        hold.isEnding = true;
        publish(hold);
        hold.watchers.clear();
    }

    /**
     * Ends the grants with a handle that the server no longer lists. The response to its request
     * tells why an ending handle is gone.
     */
    void retain(Set<Long> listed) {
        handles().stream().filter(hold -> !hold.isEnding && !listed.contains(hold.number))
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

    boolean hasHandles() {
        return grants.values().stream().anyMatch(grant -> !grant.handles.isEmpty());
    }

    void publishAll() {
        for (Hold hold : handles()) {
            publish(hold);
        }
    }

    /** Uses no stream, whose classes would stay unusable if a full heap failed their first use. */
    List<Hold> handles() {
        List<Hold> handles = new ArrayList<>();
        for (Hold.Grant grant : new HashSet<>(grants.values())) {
            handles.addAll(grant.handles);
        }
        return handles;
    }

    private void publish(Hold hold) {
        if (!hold.watchers.isEmpty()) {
            Hold.Status status = session.snapshot(hold);
            for (Hold.Watcher watcher : hold.watchers) {
                watcher.changed(status);
            }
        }
    }
}
