package lockkeeper;

import java.lang.reflect.ParameterizedType;
import java.lang.reflect.Type;
import java.util.Arrays;
import java.util.Set;
import java.util.concurrent.CancellationException;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.Future;

/** Detects results that represent work still to be done, which would run without the lock. */
final class DeferredWork {
    /** These are names because Reactive Streams, which Reactor implements, is not a dependency. */
    private static final Set<String> TYPES = Set.of("java.util.concurrent.Future",
        "java.util.concurrent.CompletionStage", "java.util.concurrent.Flow$Publisher",
        "java.util.stream.BaseStream", "org.reactivestreams.Publisher");

    private DeferredWork() { }

    static void checkType(String key, Type type) {
        Type raw = type instanceof ParameterizedType generic ? generic.getRawType() : type;
        if (raw instanceof Class<?> declared && isDeferred(declared)) {
            throw rejection(key, declared);
        }
    }

    static void checkResult(String key, Object result) {
        if (result != null && !(result instanceof Future<?> future && hasSucceeded(future))) {
            checkType(key, result.getClass());
        }
    }

    /** Whether a part of a result still has work to do. A failed future has none. */
    static boolean isPending(Object value) {
        try {
            return value instanceof Future<?> future ? !future.isDone()
                : value != null && isDeferred(value.getClass());
        } catch (UnsupportedOperationException minimalStage) {
            return true;
        }
    }

    static ConfigException rejection(String key, Class<?> type) {
        return new ConfigException("job " + key + " cannot return a " + type.getName()
            + ", because its work may be unfinished; wait for the value or collect the elements "
            + "inside the work, and return that result");
    }

    private static boolean isDeferred(Class<?> type) {
        return type != null && (TYPES.contains(type.getName()) || isDeferred(type.getSuperclass())
            || Arrays.stream(type.getInterfaces()).anyMatch(DeferredWork::isDeferred));
    }

    private static boolean hasSucceeded(Future<?> future) {
        try {
            if (!future.isDone()) {
                return false;
            }
            future.get();
            return true;
        } catch (InterruptedException interrupt) {
            Thread.currentThread().interrupt();
            return false;
        } catch (ExecutionException | CancellationException | UnsupportedOperationException error) {
            // A minimal CompletionStage does not support isDone.
            return false;
        }
    }
}
