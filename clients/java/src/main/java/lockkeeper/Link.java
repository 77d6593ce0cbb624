package lockkeeper;

import java.io.IOException;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.locks.LockSupport;

/**
 * The reader and writer threads of one connection. Requests that are submitted during a write are
 * sent together in the next write.
 */
final class Link {
    private final Session session;
    private final Driver driver;
    private final Connection connection;
    private ProtoWriter pending = new ProtoWriter();
    /** The writer if it has found no output and must be woken, otherwise null. */
    private Thread idleWriter;
    private boolean isClosed;
    private volatile Throwable error;

    Link(Session session, Driver driver, Connection connection) {
        this.session = session;
        this.driver = driver;
        this.connection = connection;
    }

    void start() {
        try {
            start("reader", this::read);
            start("writer", this::write);
        } catch (Error noThread) {
            fail(noThread);
        }
    }

    /** Returns why the reader or the writer has stopped, or null. */
    Failure failure() {
        Throwable cause = error;
        if (cause == null) {
            return null;
        }
        return cause instanceof ProtoMessage.Malformed
            ? Failure.protocol(server() + " sent an invalid response: " + cause.getMessage())
            : Failure.unreachable(server() + ": " + cause.getMessage());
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
        if (!pending.isEmpty() && idleWriter != null) {
            session.dueWriter = idleWriter;
            idleWriter = null;
        }
    }

    /** Requires the session's lock. */
    void close() {
        isClosed = true;
        LockSupport.unpark(idleWriter);
        Background.executeInternal(connection.closeTask);
    }

    private interface Loop {
        void run() throws IOException;
    }

    private void start(String role, Loop loop) {
        Background.clientThread(role, () -> {
            try {
                loop.run();
            } catch (IOException | RuntimeException | Error cause) {
                fail(cause);
            }
        }).start();
    }

    /** Makes the session's thread replace the connection. Needs no memory. */
    private void fail(Throwable cause) {
        if (error == null) {
            error = cause;
        }
        session.wake();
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

    /**
     * Waits for output and exchanges it for an empty buffer. Returns null after a close.
     *
     * <p>Signalling a {@code Condition} would queue the writer for the session's lock. All callers
     * would then use the {@link Mailbox} until the writer is scheduled, although the lock is free.
     */
    private ProtoWriter swap(ProtoWriter empty) {
        while (true) {
            session.lock.lock();
            try {
                if (isClosed) {
                    return null;
                }
                if (!pending.isEmpty()) {
                    ProtoWriter batch = pending;
                    pending = empty;
                    return batch;
                }
                idleWriter = Thread.currentThread();
            } finally {
                session.lock.unlock();
            }
            LockSupport.park(this);
            Thread.interrupted();
        }
    }
}
