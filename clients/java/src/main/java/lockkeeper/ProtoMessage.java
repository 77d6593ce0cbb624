package lockkeeper;

import java.io.IOException;
import java.nio.ByteBuffer;
import java.nio.charset.CharacterCodingException;
import java.nio.charset.StandardCharsets;
import java.util.ArrayList;
import java.util.List;
import java.util.Set;

/** A parsed protobuf message. An absent field has its default value. */
final class ProtoMessage {
    private static final int VARINT = 0;
    private static final int FIXED64 = 1;
    private static final int DELIMITED = 2;
    private static final int FIXED32 = 5;
    private static final long FIELD_MAX = (1 << 29) - 1;
    private static final ByteBuffer EMPTY = ByteBuffer.allocate(0);

    /** One field. {@code data} is null unless the field is length-delimited. */
    private record Field(int number, long value, ByteBuffer data) { }

    /** The peer sent bytes that violate the protocol. */
    static final class Malformed extends IOException {
        private static final long serialVersionUID = 1;

        Malformed(String message) {
            super(message);
        }
    }

    private final List<Field> fields = new ArrayList<>(4);

    /** Parses the remaining bytes of {@code source}, which must not change afterwards. */
    ProtoMessage(ByteBuffer source) throws Malformed {
        ByteBuffer input = source.slice();
        while (input.hasRemaining()) {
            long tag = varint(input);
            if (tag >>> 3 == 0 || tag >>> 3 > FIELD_MAX) {
                throw new Malformed("invalid field number");
            }
            int number = (int) (tag >>> 3);
            fields.add(switch ((int) tag & 7) {
                case VARINT -> new Field(number, varint(input), null);
                case FIXED64 -> new Field(number, fixed64(input), null);
                case DELIMITED -> new Field(number, 0, take(input, varint(input)));
                case FIXED32 -> new Field(number, fixed32(input), null);
                default -> throw new Malformed("invalid wire type");
            });
        }
    }

    boolean has(int number) {
        return last(number) != null;
    }

    /** Returns the number of the last field that is in {@code oneof}, or 0. */
    int oneOf(Set<Integer> oneof) {
        for (int index = fields.size() - 1; index >= 0; index--) {
            if (oneof.contains(fields.get(index).number)) {
                return fields.get(index).number;
            }
        }
        return 0;
    }

    long number(int number) throws Malformed {
        Field field = last(number);
        if (field != null && field.data != null) {
            throw new Malformed("field " + number + " is not a number");
        }
        return field == null ? 0 : field.value;
    }

    int integer(int number) throws Malformed {
        return (int) number(number);
    }

    boolean flag(int number) throws Malformed {
        return number(number) != 0;
    }

    byte[] bytes(int number) throws Malformed {
        ByteBuffer data = data(last(number));
        byte[] bytes = new byte[data.remaining()];
        data.get(bytes);
        return bytes;
    }

    String string(int number) throws Malformed {
        return text(last(number));
    }

    List<String> strings(int number) throws Malformed {
        List<String> strings = new ArrayList<>();
        for (Field field : fields) {
            if (field.number == number) {
                strings.add(text(field));
            }
        }
        return List.copyOf(strings);
    }

    ProtoMessage message(int number) throws Malformed {
        return new ProtoMessage(data(last(number)));
    }

    List<ProtoMessage> messages(int number) throws Malformed {
        List<ProtoMessage> messages = new ArrayList<>();
        for (Field field : fields) {
            if (field.number == number) {
                messages.add(new ProtoMessage(data(field)));
            }
        }
        return messages;
    }

    /** Returns a repeated varint field, which may be packed. */
    List<Long> numbers(int number) throws Malformed {
        List<Long> numbers = new ArrayList<>();
        for (Field field : fields) {
            if (field.number == number && field.data == null) {
                numbers.add(field.value);
            } else if (field.number == number) {
                for (ByteBuffer packed = data(field); packed.hasRemaining();) {
                    numbers.add(varint(packed));
                }
            }
        }
        return List.copyOf(numbers);
    }

    private Field last(int number) {
        for (int index = fields.size() - 1; index >= 0; index--) {
            if (fields.get(index).number == number) {
                return fields.get(index);
            }
        }
        return null;
    }

    private static String text(Field field) throws Malformed {
        try {
            return StandardCharsets.UTF_8.newDecoder().decode(data(field)).toString();
        } catch (CharacterCodingException error) {
            throw new Malformed("field " + field.number + " is not valid UTF-8");
        }
    }

    private static ByteBuffer data(Field field) throws Malformed {
        if (field != null && field.data == null) {
            throw new Malformed("field " + field.number + " is not length-delimited");
        }
        return (field == null ? EMPTY : field.data).slice();
    }

    private static long fixed64(ByteBuffer input) throws Malformed {
        return Long.reverseBytes(take(input, Long.BYTES).getLong());
    }

    private static int fixed32(ByteBuffer input) throws Malformed {
        return Integer.reverseBytes(take(input, Integer.BYTES).getInt());
    }

    private static ByteBuffer take(ByteBuffer input, long length) throws Malformed {
        if (length < 0 || length > input.remaining()) {
            throw new Malformed("truncated field");
        }
        ByteBuffer taken = input.slice(input.position(), (int) length);
        input.position(input.position() + (int) length);
        return taken;
    }

    private static long varint(ByteBuffer input) throws Malformed {
        long value = 0;
        for (int shift = 0; shift < Long.SIZE && input.hasRemaining(); shift += 7) {
            byte next = input.get();
            value |= (next & 0x7fL) << shift;
            if (next >= 0) {
                return value;
            }
        }
        throw new Malformed("invalid varint");
    }
}
