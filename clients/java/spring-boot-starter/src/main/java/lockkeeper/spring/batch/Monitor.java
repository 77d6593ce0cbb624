package lockkeeper.spring.batch;

import java.util.concurrent.locks.Condition;
import java.util.concurrent.locks.ReentrantLock;
import java.util.function.Supplier;

/** A lock with one condition, which every update signals. */
@SuppressWarnings("serial")
final class Monitor extends ReentrantLock {
    final Condition changed = newCondition();

    <T> T get(Supplier<T> query) {
        lock();
        try {
            return query.get();
        } finally {
            unlock();
        }
    }

    void update(Runnable change) {
        get(() -> {
            changed.signalAll();
            change.run();
            return null;
        });
    }
}
