package lockkeeper;

/**
 * A client that holds a lock.
 *
 * @param sessionId the ID of the holder's session
 * @param token the holder's fencing token
 * @param purpose the purpose of the holder's request, or an empty string
 * @param owner the holder's process
 */
public record Holder(long sessionId, long token, String purpose, Owner owner) {
    static String describe(Holder holder) {
        return holder == null ? "" : " by " + holder.owner;
    }
}
