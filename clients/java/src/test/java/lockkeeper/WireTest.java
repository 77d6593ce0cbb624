package lockkeeper;

import static org.junit.jupiter.api.Assertions.assertArrayEquals;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.io.ByteArrayInputStream;
import java.io.EOFException;
import java.io.IOException;
import java.nio.ByteBuffer;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.Arrays;
import java.util.HexFormat;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.Random;
import java.util.stream.Stream;
import org.junit.jupiter.api.BeforeAll;
import org.junit.jupiter.api.Test;

class WireTest {
    private static final Map<String, byte[]> GOLDEN = new LinkedHashMap<>();

    @BeforeAll
    static void readGoldenFrames() throws IOException {
        String text = Files.readString(Path.of("../../crates/wire/testdata/native.txt"));
        for (String block : text.split("\n\n")) {
            if (!block.startsWith("#")) {
                String[] parts = block.split("\n", 2);
                GOLDEN.put(parts[0], HexFormat.of().parseHex(parts[1].replaceAll("\\s", "")));
            }
        }
    }

    @Test
    void requestsMatchTheGoldenFrames() {
        assertArrayEquals(GOLDEN.get("greeting"), FrameReader.HANDSHAKE);
        Owner owner =
            new Owner("build-7", 4121, "alice", "lockkeeper", "release 8.2", Map.of("dc", "eu"));
        byte[] secret = HexFormat.of().parseHex("000102030405060708090a0b0c0d0e0f");
        expect("open_session_for_gateway", 1, 0,
            Requests.openSession(0x0123456789abcdefL, secret, 10_000, owner));
        expect("heartbeat", 2, 0, Requests.HEARTBEAT);
        expect("acquire", 3, 3,
            Requests.acquire("deploy/prod", Requests.exclusiveMode(), true, "", null));
        expect("release", 4, 4, Requests.release(3));
    }

    @Test
    void responsesMatchTheGoldenFrames() throws IOException {
        expect("session_state", 1,
            new Response.SessionState(10_000, Map.of(), Map.of(), false, false, null));
        expect("heartbeat_confirmed", 2, new Response.HeartbeatConfirmed(null));
        expect("granted", 3, new Response.Granted(42, null));
        expect("queued", 3, new Response.Queued(2,
            new Holder(7, 40, "", new Owner("", 0, "", "", "", Map.of()))));
        expect("granted_event", 0, new Response.GrantedEvent(3, 43));
        expect("released", 4, new Response.Released(42, 0));
        expect("lost_event", 0, new Response.LostEvent(3, "expired"));
    }

    @Test
    void aHeartbeatConfirmationMayCarryAServerList() throws IOException {
        ProtoWriter list = new ProtoWriter().string(1, "c1").string(2, "a:1").string(2, "[::1]:2");
        assertEquals(
            new Response.HeartbeatConfirmed(
                new Response.ServerList("c1", List.of("a:1", "[::1]:2"))),
            decode(new ProtoWriter().message(17, new ProtoWriter().message(1, list)).toBytes())
                .body());
    }

    @Test
    void unknownFieldsAndBodiesAreSkipped() throws IOException {
        ProtoWriter granted = new ProtoWriter().fixed64(9, 1).number(1, -1).string(77, "new");
        assertEquals(new Response.Frame(5, new Response.Granted(-1, null)),
            decode(new ProtoWriter().number(1, 5).message(11, granted).number(3, 1).toBytes()));
        assertEquals(new Response.Unrecognized(),
            decode(new ProtoWriter().message(99, granted).toBytes()).body());
    }

    @Test
    void invalidUtf8AndOversizedFramesAreRejected() {
        ProtoWriter goodbye = new ProtoWriter().bytes(1, new byte[] {(byte) 0xff});
        assertThrows(ProtoMessage.Malformed.class,
            () -> decode(new ProtoWriter().message(50, goodbye).toBytes()));
        for (int length : new int[] {(1 << 20) + 1, -1}) {
            byte[] header = ByteBuffer.allocate(4).putInt(length).array();
            assertThrows(ProtoMessage.Malformed.class, () -> reader(header).read());
        }
    }

    @Test
    void framesSurviveArbitraryReadBoundaries() throws IOException {
        Random random = new Random(1);
        ProtoWriter stream = new ProtoWriter();
        List<String> texts = Stream.generate(() -> "x".repeat(random.nextInt(70_000)))
            .limit(50).toList();
        texts.forEach(text -> stream.frame(0, 0,
            new ProtoWriter().message(50, new ProtoWriter().string(1, text)).toBytes()));
        FrameReader reader = new FrameReader(new ByteArrayInputStream(stream.toBytes()) {
            @Override
            public int read(byte[] bytes, int offset, int length) {
                return super.read(bytes, offset, Math.min(length, 1 + random.nextInt(9_000)));
            }
        });
        for (String text : texts) {
            assertEquals(new Response.Goodbye(text), reader.read().body());
        }
        assertThrows(EOFException.class, reader::read);
    }

    @Test
    void mutatedResponsesDecodeOrAreReportedAsMalformed() {
        Random random = new Random(2);
        List<byte[]> seeds = List.copyOf(GOLDEN.values());
        int rejected = 0;
        int rounds = 100_000;
        for (int round = 0; round < rounds; round++) {
            byte[] seed = seeds.get(random.nextInt(seeds.size()));
            byte[] bytes = Arrays.copyOfRange(seed, 4, seed.length - random.nextInt(8) / 7);
            for (int flips = random.nextInt(4); flips > 0; flips--) {
                bytes[random.nextInt(bytes.length)] = (byte) random.nextInt();
            }
            try {
                decode(bytes);
            } catch (ProtoMessage.Malformed expected) {
                rejected++;
            }
        }
        assertTrue(rejected > rounds / 10 && rejected < rounds * 9 / 10, "rejected " + rejected);
    }

    private static void expect(String name, long id, long floor, byte[] body) {
        assertArrayEquals(GOLDEN.get("request " + name),
            new ProtoWriter().frame(id, floor, body).toBytes(), name);
    }

    private static void expect(String name, long id, Response body) throws IOException {
        assertEquals(new Response.Frame(id, body), reader(GOLDEN.get("response " + name)).read());
    }

    private static FrameReader reader(byte[] bytes) {
        return new FrameReader(new ByteArrayInputStream(bytes));
    }

    private static Response.Frame decode(byte[] bytes) throws ProtoMessage.Malformed {
        return Responses.decode(ByteBuffer.wrap(bytes));
    }
}
