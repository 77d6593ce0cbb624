package bench;

import java.util.List;
import java.util.UUID;
import java.util.stream.IntStream;

/** One measurement of the matrix. See bench/README.md. */
record Request(String feature, int workers, int size, String prefix, double seconds) {
    static final int PERMITS = 4;

    static Request parse(String line) {
        String[] words = line.split(" ");
        return new Request(words[1], Integer.parseInt(words[2]), Integer.parseInt(words[3]),
            words[4], Double.parseDouble(words[5]));
    }

    String name(int number) {
        return prefix + "/" + number;
    }

    List<String> names() {
        return IntStream.range(0, size).mapToObj(this::name).toList();
    }

    String newKey() {
        return prefix + "/" + UUID.randomUUID();
    }

    void expect(int count) {
        if (count != size) {
            throw new IllegalStateException(this + " returned the size " + count);
        }
    }
}
