package lockkeeper.spring.support;

import java.util.Optional;
import java.util.function.Supplier;
import lockkeeper.Lease;

/** A lock that a thread works for. {@code run} is that of the innermost job, or null. */
public record Frame(Lease lease, Run run, Frame outer) {
    private static final ThreadLocal<Frame> OWN = new ThreadLocal<>();
    private static final ThreadLocal<Boolean> IS_UNCHECKED = new ThreadLocal<>();
    private static volatile Supplier<Scope> scopes = () -> null;

    /** Work whose threads inherit a frame, such as a Batch job. */
    public interface Scope {
        /** Returns the frame that started the work. */
        Frame frame();

        /** Throws if the work must not commit. */
        void check();
    }

    /** The rest of an advised call. */
    public interface Work {
        /** Does the work. */
        Object call() throws Throwable;
    }

    /** Sets the function that returns the scope of the calling thread, or null. */
    public static void findScopesWith(Supplier<Scope> finder) {
        scopes = finder;
    }

    /** Returns the frame of the thread's innermost method, or else that of its scope, or null. */
    public static Frame current() {
        Scope scope = OWN.get() == null ? scopes.get() : null;
        return scope == null ? OWN.get() : scope.frame();
    }

    /** Returns the run that the thread works for, or null. */
    public static Run currentRun() {
        Frame frame = current();
        return frame == null ? null : frame.run;
    }

    /** Throws if the thread works for a lost lock, or for a scope that was stopped. */
    public static void checkCurrent() {
        if (IS_UNCHECKED.get() == null) {
            Optional.ofNullable(OWN.get()).ifPresent(Frame::check);
            Optional.ofNullable(scopes.get()).ifPresent(Scope::check);
        }
    }

    /** Does work whose transactions may commit after a loss. */
    public static void unchecked(Work work) throws Throwable {
        IS_UNCHECKED.set(true);
        try {
            work.call();
        } finally {
            IS_UNCHECKED.remove();
        }
    }

    /** Returns whether this lock and all outer ones are held. */
    public boolean isHeld() {
        return lease.isHeld() && (outer == null || outer.isHeld());
    }

    /** Throws unless this lock and all outer ones are held. */
    public void check() {
        for (Frame frame = this; frame != null; frame = frame.outer) {
            frame.lease.check();
        }
    }

    /** Does work with this frame as the thread's own. */
    public Object call(Work work) throws Exception {
        Frame previous = OWN.get();
        OWN.set(this);
        try {
            return work.call();
        } catch (Exception | Error error) {
            throw error;
        } catch (Throwable other) {
            throw new IllegalStateException(other);
        } finally {
            OWN.set(previous);
        }
    }
}
