package lockkeeper;

import java.io.EOFException;
import java.io.IOException;
import java.io.InputStream;
import java.nio.ByteBuffer;
import java.util.HexFormat;

/** Reads a server's handshake and frames from a stream. */
final class FrameReader {
    static final byte[] HANDSHAKE = HexFormat.of().parseHex("894c4f434b4b505200000001");

    private static final int MAGIC_BYTES = 8;
    private static final int RESPONSE_BYTES_MAX = 1 << 20;

    private final InputStream input;
    private ByteBuffer buffer = ByteBuffer.allocate(32 << 10).flip();

    FrameReader(InputStream input) {
        this.input = input;
    }

    void readHandshake() throws IOException {
        for (int index = 0; index < MAGIC_BYTES; index++) {
            fill(1);
            byte next = buffer.get();
            if (next != HANDSHAKE[index]) {
                throw new ProtoMessage.Malformed(index == 0 && next == 'L'
                    ? "this may be the peer port; use the client port (2379 by default)"
                    : "unexpected handshake");
            }
        }
        fill(Integer.BYTES);
        int version = buffer.getInt();
        if (version != 1) {
            throw new ProtoMessage.Malformed(
                "the server uses protocol version " + version + ", but this client uses version 1");
        }
    }

    /** Blocks until a frame is complete. */
    Response.Frame read() throws IOException {
        fill(Integer.BYTES);
        int length = buffer.getInt();
        if (length < 0 || length > RESPONSE_BYTES_MAX) {
            throw new ProtoMessage.Malformed("a response is larger than 1 MiB");
        }
        fill(length);
        ByteBuffer message = buffer.slice(buffer.position(), length);
        buffer.position(buffer.position() + length);
        return Responses.decode(message);
    }

    /** Whether {@link #read} would not block. */
    boolean hasFrame() {
        int available = buffer.remaining() - Integer.BYTES;
        return available >= 0 && available >= buffer.getInt(buffer.position());
    }

    private void fill(int count) throws IOException {
        if (buffer.remaining() >= count) {
            return;
        }
        buffer = count > buffer.capacity() ? ByteBuffer.allocate(count).put(buffer)
            : buffer.compact();
        while (buffer.position() < count) {
            int read = input.read(buffer.array(), buffer.position(), buffer.remaining());
            if (read < 0) {
                throw new EOFException("the server closed the connection");
            }
            buffer.position(buffer.position() + read);
        }
        buffer.flip();
    }
}
