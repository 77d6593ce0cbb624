import java.io.IOException;
import java.net.InetAddress;
import java.net.ServerSocket;
import java.net.Socket;

/** Forwards one loopback port to another. run.sh pauses this process to partition a site. */
final class Relay {
    private Relay() { }

    public static void main(String[] ports) throws IOException {
        InetAddress host = InetAddress.getLoopbackAddress();
        try (var listener = new ServerSocket(Integer.parseInt(ports[0]), 0, host)) {
            System.out.println("listening");
            while (true) {
                Socket site = listener.accept();
                Socket server = new Socket(host, Integer.parseInt(ports[1]));
                new Thread(() -> forward(site, server)).start();
                new Thread(() -> forward(server, site)).start();
            }
        }
    }

    private static void forward(Socket from, Socket to) {
        try (from; to) {
            from.getInputStream().transferTo(to.getOutputStream());
        } catch (IOException error) {
            System.out.println("connection closed: " + error.getMessage());
        }
    }
}
