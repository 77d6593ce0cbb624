package lockkeeper;

/** Provokes a {@link StackOverflowError} before a change that it would leave incomplete. */
final class StackProbe {
    /** At least 4 KiB, because each frame keeps eight values across its call. */
    private static final int FRAMES = 64;

    private StackProbe() { }

    /** Throws unless the stack has space to submit, await and cancel a request. */
    static void requireSpace() {
        descend(2 * FRAMES, 0, 0, 0, 0, 0, 0, 0, 0);
    }

    /** Returns whether the stack has space for one change to a session. */
    static boolean hasSpace() {
        try {
            return descend(FRAMES, 0, 0, 0, 0, 0, 0, 0, 0) == 0;
        } catch (StackOverflowError full) {
            return false;
        }
    }

    private static long descend(int frames, long a, long b, long c, long d, long e, long f, long g,
            long h) {
        return frames == 0 ? 0
            : (((descend(frames - 1, b, c, d, e, f, g, h, a) * a + b) * c + d) * e + f) * g + h;
    }
}
