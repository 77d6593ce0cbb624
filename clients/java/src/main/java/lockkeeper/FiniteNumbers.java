package lockkeeper;

import com.fasterxml.jackson.core.JsonGenerator;
import com.fasterxml.jackson.core.util.JsonGeneratorDelegate;
import com.fasterxml.jackson.databind.ObjectWriter;
import java.io.ByteArrayOutputStream;
import java.io.IOException;

/** Rejects NaN and infinities. JSON has no such numbers, so Jackson would write strings. */
final class FiniteNumbers extends JsonGeneratorDelegate {
    private FiniteNumbers(JsonGenerator generator) {
        super(generator, false);
    }

    /** Serializes {@code value} as UTF-8. */
    static byte[] write(ObjectWriter writer, Object value) throws IOException {
        ByteArrayOutputStream bytes = new ByteArrayOutputStream();
        try (JsonGenerator generator = new FiniteNumbers(writer.createGenerator(bytes))) {
            new FinishedValues(generator).write(writer, value);
        }
        return bytes.toByteArray();
    }

    @Override
    public void writeNumber(double number) throws IOException {
        check(number);
        super.writeNumber(number);
    }

    @Override
    public void writeNumber(float number) throws IOException {
        check(number);
        super.writeNumber(number);
    }

    @Override
    public void writeArray(double[] numbers, int offset, int length) throws IOException {
        for (int index = offset; index < offset + length; index++) {
            check(numbers[index]);
        }
        super.writeArray(numbers, offset, length);
    }

    private static void check(double number) throws IOException {
        if (!Double.isFinite(number)) {
            throw new IOException(number + " is not a JSON number");
        }
    }
}
