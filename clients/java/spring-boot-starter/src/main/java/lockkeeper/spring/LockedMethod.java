package lockkeeper.spring;

import java.lang.reflect.Method;
import java.math.BigInteger;
import java.time.Duration;
import java.time.Instant;
import java.time.LocalDate;
import java.time.YearMonth;
import java.util.List;
import java.util.UUID;
import java.util.concurrent.Future;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.function.Function;
import lockkeeper.DistributedLock;
import lockkeeper.LockBusyException;
import lockkeeper.LockRequest;
import lockkeeper.spring.jpa.OpenInView;
import lockkeeper.spring.support.Frame;
import org.aopalliance.intercept.MethodInvocation;
import org.springframework.beans.factory.BeanFactory;
import org.springframework.context.expression.BeanFactoryResolver;
import org.springframework.context.expression.MethodBasedEvaluationContext;
import org.springframework.core.DefaultParameterNameDiscoverer;
import org.springframework.expression.Expression;
import org.springframework.expression.ParserContext;
import org.springframework.expression.common.CompositeStringExpression;
import org.springframework.expression.spel.standard.SpelExpressionParser;

/** A {@link WithLock} method. {@code maxHold} may be null. */
record LockedMethod(Method method, String prefix, Expression template, Duration timeout,
        Duration maxHold, boolean skipsIfBusy, Entities entities) implements GuardedMethod {
    private static final List<Class<?>> NAME_PARTS = List.of(CharSequence.class, Long.class,
        Integer.class, Short.class, BigInteger.class, Enum.class, UUID.class, LocalDate.class,
        YearMonth.class, Instant.class);

    static LockedMethod of(Method method, WithLock lock, String prefix, Entities entities,
            Function<String, String> placeholders) {
        if (lock.skipIfBusy() && method.getReturnType() != void.class) {
            throw new IllegalArgumentException("skipIfBusy requires a void method");
        }
        Expression template = new SpelExpressionParser()
            .parseExpression(placeholders.apply(lock.value()), ParserContext.TEMPLATE_EXPRESSION);
        return new LockedMethod(method, prefix, template,
            GuardedMethod.duration(placeholders.apply(lock.timeout())),
            GuardedMethod.limit(placeholders.apply(lock.maxHold())), lock.skipIfBusy(),
            lock.entities() == Entities.UNDECLARED ? entities : lock.entities());
    }

    @Override
    public String name() {
        return prefix + template.getExpressionString();
    }

    @Override
    public Object invoke(Instance instance, MethodInvocation invocation, AtomicBoolean hasStarted)
            throws Exception {
        LockRequest request = instance.client().lock(nameFor(invocation, instance.context));
        DistributedLock lock = (maxHold == null ? request : request.maxHold(maxHold)).asLock();
        boolean isReentry = lock.isLockedByCurrentThread();
        if (!isReentry) {
            instance.transactions.requireNone(method);
        }
        try {
            return lock.call(skipsIfBusy ? Duration.ZERO : timeout, lease -> {
                hasStarted.set(true);
                if (!isReentry) {
                    OpenInView.apply(entities, method, invocation.getArguments());
                }
                Object result =
                    new Frame(lease, Frame.currentRun(), Frame.current()).call(invocation::proceed);
                if (result instanceof Future<?> future && !future.isDone()) {
                    throw new IllegalStateException(method.getName()
                        + " returned a future, whose work would continue without the lock");
                }
                return result;
            });
        } catch (LockBusyException busy) {
            if (!skipsIfBusy || hasStarted.get()) {
                throw busy;
            }
            return null;
        }
    }

    private String nameFor(MethodInvocation invocation, BeanFactory beans) {
        var context = new MethodBasedEvaluationContext(invocation.getThis(), method,
            invocation.getArguments(), new DefaultParameterNameDiscoverer());
        context.setBeanResolver(new BeanFactoryResolver(beans));
        StringBuilder name = new StringBuilder(prefix);
        for (Expression part : template instanceof CompositeStringExpression composite
                ? composite.getExpressions() : new Expression[] {template}) {
            Object value = part.getValue(context);
            // Equal objects of other types can have different texts, and thus different locks.
            if (NAME_PARTS.stream().noneMatch(type -> type.isInstance(value))) {
                throw new IllegalArgumentException(part.getExpressionString() + " in the lock name "
                    + name() + " is " + (value == null ? "null; is the code compiled with "
                    + "-parameters?" : "a " + value.getClass().getName() + "; use its ID"));
            }
            name.append(value);
        }
        return name.toString();
    }
}
