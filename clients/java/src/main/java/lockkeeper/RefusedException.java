package lockkeeper;

import java.util.Set;

/** The cluster rejected the request without changing any state. {@link #code} gives the reason. */
public sealed class RefusedException extends LockkeeperException permits JobPausedException {
    private static final long serialVersionUID = 1;
    private static final Set<String> CAPACITY_LIMITS = Set.of("waiters_per_lock", "holds_per_lock",
        "sessions", "open_requests", "once_bytes", "session_quota", "byte_quota");
    /** How a server of an earlier release rejects a newer request. */
    private static final String UNKNOWN_REQUEST =
        "the request says nothing that this version of the server knows";

    RefusedException(Response.Refused refused) {
        super(codeOf(refused), "refused: " + refused.message());
    }

    RefusedException(String code, String message) {
        super(code, message);
    }

    static RefusedException lateCall(String message) {
        return new RefusedException("LK-LATE-CALL", "refused: " + message);
    }

    @Override
    public boolean isRetryable() {
        return code().equals("LK-MODE-CONFLICT") || code().equals("LK-SILENT");
    }

    private static String codeOf(Response.Refused refused) {
        return switch (refused.code()) {
            case 1, 17, 21 -> "LK-NOT-FOUND";
            case 2, 18 -> "LK-DENIED";
            case 6, 10 -> "LK-BAD-REQUEST";
            case 7 -> CAPACITY_LIMITS.contains(refused.limit()) ? "LK-FULL" : "LK-LIMIT";
            case 9 -> "LK-MODE-CONFLICT";
            case 11 -> "LK-LOST";
            case 12 -> "LK-STALE-TOKEN";
            case 13 -> "LK-REVOKED";
            case 14 -> "LK-SILENT";
            case 15 -> "LK-OTHER-INPUT";
            case 16 -> "LK-CLOCKS-DIFFER";
            case 20 -> refused.message().equals(UNKNOWN_REQUEST)
                ? "LK-UNSUPPORTED" : "LK-BAD-REQUEST";
            case 24 -> "LK-UNSUPPORTED";
            case 26 -> "LK-OTHER-SCHEDULE";
            case 27 -> "LK-SUPERSEDED";
            case 29 -> "LK-DAMAGED";
            default -> "LK-INTERNAL";
        };
    }
}
