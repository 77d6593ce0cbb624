package lockkeeper;

import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;

/**
 * The handles that one thread has received in its latest session and has not closed. They show
 * whether a request in a new session would start nested work without its outer lock.
 */
final class OpenLocks {
    private final Set<Hold> handles = ConcurrentHashMap.newKeySet();
    private volatile long sessionId;

    void add(Hold hold) {
        if (sessionId != hold.session.id) {
            handles.clear();
            sessionId = hold.session.id;
        }
        hold.openLocks = this;
        handles.add(hold);
    }

    /** A lost handle that a worker closes stays, because it identifies a dispatcher. */
    void remove(Hold hold) {
        if (!hold.isHandedOver || hold.session.isUsable()) {
            handles.remove(hold);
        }
    }

    /**
     * Returns the loss that must fail a request for {@code name} in {@code session}, or null. Each
     * loss is reported once. {@code isRetry} means that the loss happened during the call.
     */
    LossReason takeLoss(Session session, String name, boolean isRetry) {
        if (session.id == sessionId) {
            return null;
        }
        Hold outer = null;
        for (Hold hold : handles) {
            if (!hold.isReleaseDue && (outer == null || hold.number < outer.number)) {
                outer = hold;
            }
        }
        handles.clear();
        boolean isNested = outer != null && !outer.isHandedOver && !outer.name.equals(name)
            && (isRetry || !outer.isLossKnown);
        LossReason loss = isNested ? outer.session.loss(outer) : null;
        if (loss != null) {
            outer.isLossKnown = true;
        }
        return loss;
    }
}
