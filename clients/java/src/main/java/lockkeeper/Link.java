package lockkeeper;

import java.io.IOException;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.locks.Condition;

/**
 * The reader and writer threads of one connection. Requests that are submitted during a write are
 * sent together in the next write.
 */
final class Link {
    private final Session session;
    private final Driver driver;
    private final Connection connection;
    private final Condition writable;
    private ProtoWriter pending = new ProtoWriter();
    private boolean isClosed;

    Link(Session session, Driver driver, Connection connection) {
        this.session = session;
        this.driver = driver;
        this.connection = connection;
        writable = session.lock.newCondition();
    }

    void start() {
        Background.thread("reader", () -> guard(this::read)).start();
        Background.thread("writer", () -> guard(this::write)).start();
    }

    Server server() {
        return connection.server();
    }

    Target origin() {
        return connection.origin();
    }

    /** Returns the buffer of the next write. Requires the session's lock. */
    ProtoWriter out() {
        return pending;
    }

    /** Wakes the writer if there is output. Requires the session's lock. */
    void flush() {
        if (!pending.isEmpty()) {
            writable.signal();
        }
    }

    /** Requires the session's lock. */
    void close() {
        isClosed = true;
        writable.signal();
        Background.execute(connection::close);
    }

    private interface Loop {
        void run() throws IOException;
    }

    private void guard(Loop loop) {
        try {
            loop.run();
        } catch (IOException | RuntimeException error) {
            Failure why = error instanceof ProtoMessage.Malformed
                ? Failure.protocol(server() + " sent an invalid response: " + error.getMessage())
                : Failure.unreachable(server() + ": " + error.getMessage());
            session.update(() -> {
                if (!isClosed) {
                    driver.disconnect(why, false);
                }
            });
        }
    }

    private void read() throws IOException {
        FrameReader reader = connection.reader();
        List<Response.Frame> frames = new ArrayList<>();
        do {
            frames.clear();
            do {
                frames.add(reader.read());
            } while (reader.hasFrame());
        } while (session.locked(() -> dispatch(frames)));
    }

    private boolean dispatch(List<Response.Frame> frames) {
        for (Response.Frame frame : frames) {
            if (!isClosed) {
                driver.receive(frame.id(), frame.body());
            }
        }
        return !isClosed;
    }

    private void write() throws IOException {
        for (ProtoWriter batch = swap(new ProtoWriter()); batch != null; batch = swap(batch)) {
            batch.drainTo(connection.output());
        }
    }

    /** Waits for output and exchanges it for an empty buffer. Returns null after a close. */
    private ProtoWriter swap(ProtoWriter empty) {
        session.lock.lock();
        try {
            while (pending.isEmpty() && !isClosed) {
                writable.awaitUninterruptibly();
            }
            ProtoWriter batch = pending;
            pending = empty;
            return isClosed ? null : batch;
        } finally {
            session.lock.unlock();
        }
    }
}
