package lockkeeper;

import java.io.FileInputStream;
import java.io.IOException;
import java.io.InputStream;
import java.nio.charset.StandardCharsets;

/** The operating system's clocks. Tests replace them to simulate a system suspend. */
interface TimeSource {
    TimeSource SYSTEM = new TimeSource() { };

    /** Returns the monotonic time. It may stop while the system is suspended. */
    default long monotonicNanos() {
        return System.nanoTime();
    }

    default long wallMillis() {
        return System.currentTimeMillis();
    }

    /** Returns the time since boot, including suspends and rounded down to 10 ms, or -1. */
    default long uptimeNanos() {
        try (InputStream input = new FileInputStream("/proc/uptime")) {
            String text = new String(input.readNBytes(64), StandardCharsets.US_ASCII);
            return Math.round(Double.parseDouble(text.split(" ", 2)[0]) * 1e9);
        } catch (IOException | NumberFormatException unavailable) {
            return -1;
        }
    }
}
