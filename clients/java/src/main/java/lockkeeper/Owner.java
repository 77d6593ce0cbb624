package lockkeeper;

import java.io.File;
import java.io.FileInputStream;
import java.io.IOException;
import java.io.InputStream;
import java.net.InetAddress;
import java.net.UnknownHostException;
import java.nio.charset.StandardCharsets;
import java.util.Collections;
import java.util.Map;
import java.util.TreeMap;

/**
 * The process that a session belongs to, as the process describes itself. The description is shown
 * to other clients and is not authenticated.
 *
 * @param host the host name
 * @param pid the process ID
 * @param user the operating system user
 * @param program the main class or jar file
 * @param purpose the purpose of the session, or an empty string
 * @param labels further attributes, sorted by key
 */
public record Owner(String host, long pid, String user, String program, String purpose,
        Map<String, String> labels) {
    private static final int PROGRAM_LENGTH_MAX = 60;
    private static final int SESSION_ID_LENGTH = 16;
    private static final int LABELS_MAX = 16;

    /** Creates a description with a copy of {@code labels}. */
    public Owner {
        labels = Collections.unmodifiableMap(new TreeMap<>(labels));
    }

    static Owner ofThisProcess(String purpose, Map<String, String> labels) {
        String command = System.getProperty("sun.java.command", "java").split(" ", 2)[0];
        String program = command.substring(command.lastIndexOf(File.separatorChar) + 1);
        program = program.substring(Math.max(0, program.length() - PROGRAM_LENGTH_MAX));
        Map<String, String> all = new TreeMap<>(labels);
        // With this label, `lockkeeper explain` finds a wait for the enclosing command's lock.
        String parent = System.getenv("LOCKKEEPER_SESSION");
        if (parent != null && parent.length() == SESSION_ID_LENGTH && all.size() < LABELS_MAX) {
            all.putIfAbsent("parent", parent);
        }
        return new Owner(hostName(), ProcessHandle.current().pid(),
            System.getProperty("user.name", ""), program, purpose, all);
    }

    private static String hostName() {
        // InetAddress also resolves the name, which is slow or fails on many hosts.
        try (InputStream input = new FileInputStream("/proc/sys/kernel/hostname")) {
            return new String(input.readNBytes(256), StandardCharsets.UTF_8).strip();
        } catch (IOException notLinux) {
            try {
                return InetAddress.getLocalHost().getHostName();
            } catch (UnknownHostException unresolved) {
                return "";
            }
        }
    }

    @Override
    public String toString() {
        return (user + "@" + host + " (pid " + pid + ")").replaceAll("\\p{Cc}", "?");
    }
}
