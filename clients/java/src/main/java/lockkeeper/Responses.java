package lockkeeper;

import java.nio.ByteBuffer;
import java.nio.charset.StandardCharsets;
import java.time.Duration;
import java.time.Instant;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Set;

/** Decodes responses. The field numbers are those of {@code native.proto}. */
final class Responses {
    private static final Set<Integer> BODIES =
        Set.of(10, 11, 12, 13, 14, 15, 16, 17, 18, 20, 24, 26, 27, 30, 31, 32, 33, 41, 50);

    private Responses() { }

    /** Decodes a message without its length prefix. The result does not refer to the buffer. */
    static Response.Frame decode(ByteBuffer bytes) throws ProtoMessage.Malformed {
        ProtoMessage response = new ProtoMessage(bytes);
        int field = response.oneOf(BODIES);
        return new Response.Frame(response.number(1), body(field, response.message(field)));
    }

    private static Response body(int field, ProtoMessage body) throws ProtoMessage.Malformed {
        return switch (field) {
            case 10 -> new Response.Done();
            case 11 -> new Response.Granted(body.number(1),
                body.has(2) ? begun(body.message(2)) : null);
            case 12 -> new Response.Queued(body.integer(1), holder(body, 2));
            case 13 -> new Response.Released(body.number(1), body.integer(2));
            case 14 -> new Response.Refused(
                body.integer(1), body.string(2), body.string(4), holder(body, 7));
            case 15 -> new Response.Unavailable(body.string(2), body.integer(3), body.integer(4));
            case 16 -> sessionState(body);
            case 17 -> new Response.HeartbeatConfirmed(serverList(body, 1));
            case 18 -> begun(body);
            case 20 -> new Response.Lock(body.message(2).number(4), body.message(2).number(6));
            case 24 -> cluster(body);
            case 26 -> once(body);
            case 27 -> new Response.Onces(body.number(4));
            case 30 -> new Response.GrantedEvent(body.number(1), body.number(2));
            case 31 -> new Response.RevokedEvent(body.number(1));
            case 32 -> new Response.LostEvent(body.number(1), body.string(2));
            case 33 -> new Response.SessionEndedEvent(body.string(1));
            case 41 -> new Response.Http(body.bytes(3));
            case 50 -> new Response.Goodbye(body.string(1));
            default -> new Response.Unrecognized();
        };
    }

    private static Response.Begun begun(ProtoMessage body) throws ProtoMessage.Malformed {
        return new Response.Begun(body.integer(1), body.numbers(2), body.number(3));
    }

    private static Response once(ProtoMessage body) throws ProtoMessage.Malformed {
        ProtoMessage schedule = body.message(17);
        ProtoMessage origin = body.message(19);
        List<Pause> pauses = new ArrayList<>();
        for (ProtoMessage pause : body.messages(26)) {
            pauses.add(new Pause(pause.number(1), pause.number(2)));
        }

        return new Response.Once(body.number(3), body.has(11) ? body.message(11).bytes(1) : null,
            schedule.string(1), schedule.string(2), schedule.number(4), body.integer(2),
            body.bytes(10),
            new Response.Origin(origin.number(1), origin.number(2), origin.number(3)), pauses,
            view(body));
    }

    private static OnceRecord view(ProtoMessage once) throws ProtoMessage.Malformed {
        OnceRecord.State state = switch (once.integer(2)) {
            case Response.Once.RUNNING -> OnceRecord.State.RUNNING;
            case Response.Once.DONE -> OnceRecord.State.COMPLETED;
            case Response.Once.REGISTERED -> OnceRecord.State.REGISTERED;
            default -> once.has(13) ? OnceRecord.State.FAILED : OnceRecord.State.INTERRUPTED;
        };
        ProtoMessage schedule = once.message(17);
        return new OnceRecord(state, Instant.ofEpochMilli(once.number(3)),
            once.numbers(6).stream().reduce(0L, Math::max), Instant.ofEpochMilli(once.number(4)),
            Duration.ofMillis(Math.max(0, once.number(5) - once.number(4))), schedule.string(1),
            schedule.string(2), new String(once.message(11).bytes(1), StandardCharsets.UTF_8),
            Instant.ofEpochMilli(once.number(16)));
    }

    private static Response sessionState(ProtoMessage body) throws ProtoMessage.Malformed {
        Map<Long, Response.HeldItem> holds = new HashMap<>();
        for (ProtoMessage item : body.messages(3)) {
            long acquire = item.number(1);
            holds.put(acquire, new Response.HeldItem(acquire, item.number(3), item.flag(4)));
        }
        Map<Long, Integer> positions = new HashMap<>();
        for (ProtoMessage item : body.messages(4)) {
            positions.put(item.number(1), item.integer(3));
        }
        long ttlMs = Integer.toUnsignedLong(body.integer(2));
        return new Response.SessionState(ttlMs, holds, positions, body.flag(7), body.flag(8),
            body.has(9) ? Long.valueOf(body.number(9)) : null);
    }

    private static Response cluster(ProtoMessage body) throws ProtoMessage.Malformed {
        int members = 0;
        int voters = 0;
        for (ProtoMessage member : body.messages(5)) {
            members++;
            voters += member.flag(3) ? 1 : 0;
        }
        return new Response.Cluster(body.string(1), members, voters, body.flag(18),
            body.string(25));
    }

    private static Response.ServerList serverList(ProtoMessage parent, int field)
            throws ProtoMessage.Malformed {
        if (!parent.has(field)) {
            return null;
        }
        ProtoMessage list = parent.message(field);
        return new Response.ServerList(list.string(1), list.strings(2));
    }

    private static Holder holder(ProtoMessage parent, int field) throws ProtoMessage.Malformed {
        if (!parent.has(field)) {
            return null;
        }
        ProtoMessage hold = parent.message(field);
        ProtoMessage owner = hold.message(10);
        Map<String, String> labels = new HashMap<>();
        for (ProtoMessage label : owner.messages(6)) {
            labels.put(label.string(1), label.string(2));
        }
        return new Holder(hold.number(2), hold.number(4), hold.string(8), new Owner(
            owner.string(1), owner.number(2), owner.string(3), owner.string(4), owner.string(5),
            labels));
    }
}
