package lockkeeper;

import java.io.IOException;
import java.lang.reflect.Type;

/** Converts the results of run-once jobs to and from UTF-8 JSON. It must be thread-safe. */
public interface ResultCodec {
    /** Encodes {@code result}, which may be null, as a value of the declared {@code type}. */
    byte[] encode(Object result, Type type) throws IOException;

    /** Decodes a stored result. */
    Object decode(byte[] json, Type type) throws IOException;
}
