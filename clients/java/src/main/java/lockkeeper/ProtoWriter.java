package lockkeeper;

import java.io.IOException;
import java.io.OutputStream;
import java.nio.ByteBuffer;
import java.nio.charset.StandardCharsets;
import java.util.Arrays;

/** A growable buffer that encodes protobuf fields. Fields with default values are omitted. */
final class ProtoWriter {
    /** The length prefix, and two fields with a tag and a varint each. */
    private static final int FRAME_HEADER_BYTES_MAX = Integer.BYTES + 2 * (1 + 10);

    private byte[] bytes = new byte[64];
    private int size;

    ProtoWriter number(int field, long value) {
        return value == 0 ? this : varint((long) field << 3).varint(value);
    }

    ProtoWriter flag(int field, boolean value) {
        return number(field, value ? 1 : 0);
    }

    ProtoWriter fixed64(int field, long value) {
        varint((long) field << 3 | 1).reserve(Long.BYTES);
        for (int shift = 0; shift < Long.SIZE; shift += Byte.SIZE) {
            bytes[size++] = (byte) (value >>> shift);
        }
        return this;
    }

    ProtoWriter bytes(int field, byte[] value) {
        return value.length == 0 ? this : delimited(field, value, value.length);
    }

    ProtoWriter string(int field, String value) {
        return bytes(field, value.getBytes(StandardCharsets.UTF_8));
    }

    /** Appends a nested message, even if it is empty. */
    ProtoWriter message(int field, ProtoWriter value) {
        return delimited(field, value.bytes, value.size);
    }

    /** Appends a length-prefixed {@code Request}. {@code body} comes from {@link Requests}. */
    ProtoWriter frame(long id, long floor, byte[] body) {
        // Allocate first, so that an OutOfMemoryError cannot leave a partial frame.
        reserve(FRAME_HEADER_BYTES_MAX + body.length);
        ByteBuffer view = ByteBuffer.wrap(bytes);
        int start = size;
        size += Integer.BYTES;
        number(1, id).number(2, floor).raw(body, body.length);
        view.putInt(start, size - start - Integer.BYTES);
        return this;
    }

    ProtoWriter raw(byte[] value, int length) {
        reserve(length);
        System.arraycopy(value, 0, bytes, size, length);
        size += length;
        return this;
    }

    boolean isEmpty() {
        return size == 0;
    }

    byte[] toBytes() {
        return Arrays.copyOf(bytes, size);
    }

    /** Writes the contents in one call, and empties the buffer. */
    void drainTo(OutputStream output) throws IOException {
        output.write(bytes, 0, size);
        size = 0;
    }

    private ProtoWriter delimited(int field, byte[] value, int length) {
        return varint((long) field << 3 | 2).varint(length).raw(value, length);
    }

    private ProtoWriter varint(long value) {
        reserve(10);
        long rest = value;
        while ((rest & ~0x7fL) != 0) {
            bytes[size++] = (byte) (rest | 0x80);
            rest >>>= 7;
        }
        bytes[size++] = (byte) rest;
        return this;
    }

    private void reserve(int more) {
        if (bytes.length - size < more) {
            bytes = Arrays.copyOf(bytes, Math.max(2 * bytes.length, size + more));
        }
    }
}
