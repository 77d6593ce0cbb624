package lockkeeper;

import java.io.FileInputStream;
import java.io.IOException;
import java.io.InputStream;
import java.nio.ByteBuffer;
import java.nio.charset.CharacterCodingException;
import java.nio.charset.StandardCharsets;
import java.nio.file.Path;
import java.util.List;

/** Reads small configuration files. Errors never quote the contents, which may be secret. */
final class TextFile {
    private static final int BYTES_MAX = 1 << 20;

    private TextFile() { }

    static String read(Path path) {
        byte[] bytes;
        try (InputStream input = new FileInputStream(path.toFile())) {
            bytes = input.readNBytes(BYTES_MAX + 1);
        } catch (IOException error) {
            throw new ConfigException("cannot read " + error.getMessage());
        }
        if (bytes.length > BYTES_MAX) {
            throw new ConfigException(path + " is larger than 1 MiB");
        }
        try {
            String text = StandardCharsets.UTF_8.newDecoder().decode(ByteBuffer.wrap(bytes))
                .toString();
            return text.startsWith("\ufeff") ? text.substring(1) : text;
        } catch (CharacterCodingException error) {
            throw new ConfigException(path + " is not UTF-8 text");
        }
    }

    /** Returns the only line that is neither blank nor a comment. */
    static String onlyLine(Path path, String what) {
        List<String> lines = read(path).lines().map(String::strip)
            .filter(line -> !line.isEmpty() && !line.startsWith("#")).toList();
        if (lines.size() != 1) {
            throw new ConfigException(path + " must contain " + what + " on a single line");
        }
        return lines.get(0);
    }
}
