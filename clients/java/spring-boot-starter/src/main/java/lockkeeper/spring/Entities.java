package lockkeeper.spring;

/** What a locked method does with the JPA entities that its request loaded before the lock. */
public enum Entities {
    /** The property {@code lockkeeper.entities} decides. Open-in-view requires a decision. */
    UNDECLARED,
    /** Reads each entity again. Unsaved changes and deleted rows fail the call. */
    REFRESH,
    /** Clears the persistence context. Unsaved changes and entity arguments fail the call. */
    DETACH,
    /** Declares that the method neither uses those entities nor queries their rows again. */
    KEEP
}
