package lockkeeper;

import java.nio.charset.StandardCharsets;
import java.util.Objects;

/** Encodes request bodies. The field numbers are those of {@code native.proto}. */
final class Requests {
    static final byte[] HEARTBEAT = body(12, new ProtoWriter());
    static final byte[] CLUSTER_STATUS = body(34, new ProtoWriter());

    /** Exceeds the servers' limits for strings, but keeps a request within one frame. */
    private static final int TEXT_BYTES_MAX = 16 << 10;

    private Requests() { }

    /** Returns {@code text} if it can be sent without loss. */
    static String checked(String what, String text) {
        if (!StandardCharsets.UTF_8.newEncoder().canEncode(Objects.requireNonNull(text, what))) {
            throw new ConfigException(what + " contains an unpaired surrogate");
        }
        checkLength(what, text.getBytes(StandardCharsets.UTF_8).length);
        return text;
    }

    static void checkLength(String what, int bytes) {
        if (bytes > TEXT_BYTES_MAX) {
            throw new ConfigException(
                what + " has " + bytes + " bytes; at most " + TEXT_BYTES_MAX + " can be sent");
        }
    }

    static byte[] owner(Owner owner) {
        ProtoWriter message = new ProtoWriter().string(1, owner.host()).number(2, owner.pid())
            .string(3, owner.user()).string(4, owner.program()).string(5, owner.purpose());
        owner.labels().forEach(
            (key, value) -> message.message(6, new ProtoWriter().string(1, key).string(2, value)));
        return message.toBytes();
    }

    static byte[] openSession(long id, byte[] secret, long ttlMs, Owner owner) {
        return body(10, session(id, secret).number(3, ttlMs).bytes(4, owner(owner)).flag(5, true));
    }

    static byte[] resumeSession(long id, byte[] secret) {
        return body(11, session(id, secret));
    }

    static byte[] endSession(long id, byte[] secret) {
        return body(13, session(id, secret));
    }

    static byte[] authenticate(String accessToken) {
        return body(14, new ProtoWriter().string(1, accessToken));
    }

    static byte[] exclusiveMode() {
        return new byte[0];
    }

    static byte[] sharedMode() {
        return new ProtoWriter().flag(2, true).toBytes();
    }

    static byte[] permitsMode(int take, int of) {
        return body(3, new ProtoWriter().number(1, take).number(2, of));
    }

    /** {@code begin} is the start of a job, from {@link #beginMessage}, or null. */
    static byte[] acquire(String lock, byte[] mode, boolean wait, String purpose,
            ProtoWriter begin) {
        ProtoWriter message =
            new ProtoWriter().string(1, lock).bytes(2, mode).flag(3, wait).string(4, purpose);
        return body(20, begin == null ? message : message.message(5, begin));
    }

    static byte[] reenter(String lock, long token) {
        return body(21, new ProtoWriter().string(1, lock).number(2, token));
    }

    static byte[] release(long acquire) {
        return body(22, about(acquire));
    }

    static byte[] cancel(long acquire, boolean undo) {
        return body(23, about(acquire).flag(2, undo));
    }

    static byte[] confirm(long acquire) {
        return body(37, about(acquire));
    }

    static byte[] getOnce(String key) {
        return body(38, new ProtoWriter().string(1, key));
    }

    static byte[] getLock(String name) {
        return body(30, new ProtoWriter().string(1, name).number(2, 1));
    }

    static byte[] listOnces(String prefix) {
        return body(39, new ProtoWriter().string(1, prefix).number(3, 1));
    }

    static byte[] httpGet(String target) {
        return body(53, new ProtoWriter().string(1, "GET").string(2, target));
    }

    static byte[] beginOnce(long acquire, OnceJob job, long askedMs, long nowMs,
            OnceJob.Again again, OnceJob.ScheduleCheck check) {
        // A server without schedules rejects field 26. In field 24, it would ignore the schedule.
        return body(job.isRegistration() ? 28 : job.times() != null || job.isExtra() ? 26 : 24,
            beginMessage(acquire, job, askedMs, nowMs, again, check));
    }

    static ProtoWriter beginMessage(long acquire, OnceJob job, long askedMs, long nowMs,
            OnceJob.Again again, OnceJob.ScheduleCheck check) {
        ProtoWriter message = about(acquire).bytes(2, job.input()).number(3, askedMs)
            .number(4, nowMs).number(5, job.everyMs()).number(6, job.keepMs())
            .number(7, again.ordinal());
        Schedule.Times times = job.times();
        if (times != null) {
            message.message(8, new ProtoWriter().string(1, job.schedule().expression())
                .string(2, job.schedule().zoneName()).number(3, times.previousMs())
                .number(4, times.atMs()).number(5, times.nextMs()).number(6, times.afterNextMs())
                .number(7, job.schedule().startDelayMs())
                .flag(8, job.schedule().isSelfRepairing()));
        }
        return message.number(9, check.ordinal()).flag(10, job.isExtra());
    }

    static byte[] endOnceDone(long acquire, byte[] result) {
        return endOnce(about(acquire).message(2, new ProtoWriter().bytes(1, result)), true);
    }

    static byte[] endOnceNotStored(long acquire) {
        ProtoWriter output = new ProtoWriter().string(2, "lockkeeper: the output was not stored\n");
        return endOnce(about(acquire).message(2, output), true);
    }

    static byte[] endOnceUndone(long acquire, boolean release) {
        return endOnce(about(acquire).flag(3, true), release);
    }

    static byte[] endOnceFailed(long acquire, String errors) {
        ProtoWriter output = new ProtoWriter().string(2, errors);
        // 1 is the exit code of a JVM after an uncaught exception.
        ProtoWriter failed = new ProtoWriter().number(1, 1).message(2, output);
        return endOnce(about(acquire).message(4, failed), true);
    }

    private static byte[] endOnce(ProtoWriter outcome, boolean release) {
        return body(25, outcome.flag(5, release));
    }

    private static ProtoWriter about(long acquire) {
        return new ProtoWriter().number(1, acquire);
    }

    private static ProtoWriter session(long id, byte[] secret) {
        return new ProtoWriter().fixed64(1, id).bytes(2, secret);
    }

    private static byte[] body(int field, ProtoWriter message) {
        return new ProtoWriter().message(field, message).toBytes();
    }
}
