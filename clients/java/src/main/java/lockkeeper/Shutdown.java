package lockkeeper;

import java.util.Arrays;

/** Detects the JVM's shutdown. */
final class Shutdown {
    private static final Thread UNREGISTERED = Background.thread("probe", null);

    private Shutdown() { }

    static boolean hasStarted() {
        try {
            Runtime.getRuntime().removeShutdownHook(UNREGISTERED);
            return false;
        } catch (IllegalStateException started) {
            return true;
        } catch (SecurityException unknown) {
            return false;
        }
    }

    /** Whether the thread is in {@code System.exit}, where it waits for the shutdown hooks. */
    static boolean isExiting(Thread thread) {
        return Arrays.stream(thread.getStackTrace()).anyMatch(frame ->
            frame.getClassName().equals("java.lang.Shutdown")
                && frame.getMethodName().equals("exit"));
    }

    /** Uses standard error during a shutdown, when java.util.logging removes its handlers. */
    static void warn(String message) {
        if (hasStarted()) {
            System.err.println("lockkeeper: " + message);
        } else {
            Background.log(System.Logger.Level.WARNING, message);
        }
    }
}
