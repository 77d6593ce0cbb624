package lockkeeper.spring;

import java.time.Instant;
import java.time.temporal.ChronoUnit;
import org.aopalliance.intercept.MethodInvocation;
import org.springframework.aop.ProxyMethodInvocation;

/** The reason for one call of a job, and what the call learned about the next one. */
final class Tick {
    private static final ThreadLocal<Tick> PENDING = new ThreadLocal<>();
    private static final String ATTRIBUTE = Tick.class.getName();

    enum Kind {
        /** The application calls the method. The moment is on the local clock. */
        DIRECT,
        /** An {@link Interval} may be due, as at startup. The moment is on the local clock. */
        FIRST,
        /** The job is due at the moment. */
        DUE,
        /** A new instance stands by. The moment is the time of the run. */
        STANDBY
    }

    final Kind kind;
    /** When an {@link Interval} is next due, or null if the call could not tell. */
    volatile Instant nextDue;

    private final Instant moment;

    Tick(Kind kind, Instant moment) {
        this.kind = kind;
        this.moment = moment.truncatedTo(ChronoUnit.MILLIS);
    }

    Instant moment(ClusterClock clock) {
        return kind == Kind.DIRECT || kind == Kind.FIRST ? moment.plus(clock.offset()) : moment;
    }

    /** Runs Spring's task for the job, which calls the method through its proxy. */
    void run(Runnable task) {
        PENDING.set(this);
        try {
            task.run();
        } finally {
            PENDING.remove();
        }
    }

    /** The outermost advice. It moves the tick to the call, which may change threads. */
    static Object attach(MethodInvocation invocation) throws Throwable {
        ((ProxyMethodInvocation) invocation).setUserAttribute(ATTRIBUTE, of(invocation));
        return invocation.proceed();
    }

    static Tick of(MethodInvocation invocation) {
        if (((ProxyMethodInvocation) invocation).getUserAttribute(ATTRIBUTE) instanceof Tick tick) {
            return tick;
        }
        Tick pending = PENDING.get();
        PENDING.remove();
        return pending != null ? pending : new Tick(Kind.DIRECT, Instant.now());
    }
}
