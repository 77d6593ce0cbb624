package lockkeeper;

/** The state of a lock from the holder's point of view. */
public enum LeaseState {
    /** The lock is held, and its lease is being renewed. */
    HELD,
    /**
     * The lock is still held, but two thirds of the TTL have passed without a renewal, or the
     * process was paused. Avoid starting new work. A confirmed heartbeat restores {@link #HELD}.
     */
    SUSPENDED,
    /** The lock was lost or released. This state is final. */
    LOST
}
