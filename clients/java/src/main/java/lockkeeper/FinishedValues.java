package lockkeeper;

import com.fasterxml.jackson.core.JsonGenerator;
import com.fasterxml.jackson.core.JsonStreamContext;
import com.fasterxml.jackson.core.TreeNode;
import com.fasterxml.jackson.core.util.JsonGeneratorDelegate;
import com.fasterxml.jackson.databind.ObjectWriter;
import java.io.IOException;
import java.util.Collection;
import java.util.Iterator;

/** Detects {@link DeferredWork} at any depth of a result while Jackson serializes it. */
final class FinishedValues extends JsonGeneratorDelegate {
    private Object unfinished;

    /** Serialization stopped at a value whose work is incomplete. */
    static final class Unfinished extends IOException {
        private static final long serialVersionUID = 1;

        final Class<?> type;

        Unfinished(Class<?> type, Throwable cause) {
            super(cause);
            this.type = type;
        }
    }

    FinishedValues(JsonGenerator generator) {
        super(generator, false);
    }

    void write(ObjectWriter writer, Object value) throws IOException {
        try {
            writer.writeValue(this, value);
        } catch (IOException | RuntimeException | Error error) {
            Object source = unfinished != null ? unfinished : openLazySequence();
            if (source != null) {
                throw new Unfinished(source.getClass(), error);
            }
            throw error;
        }
    }

    @Override
    public void writeStartObject(Object value) throws IOException {
        if (DeferredWork.isPending(value)) {
            unfinished = value;
            throw new IOException("the result contains unfinished work");
        }
        super.writeStartObject(value);
    }

    /** Returns a partly consumed sequence that may compute its elements on demand, or null. */
    private Object openLazySequence() {
        for (JsonStreamContext at = getOutputContext(); at != null; at = at.getParent()) {
            Object value = at.inArray() ? at.getCurrentValue() : null;
            if (value instanceof Iterator || value instanceof Iterable
                    && !(value instanceof Collection || value instanceof TreeNode)) {
                return value;
            }
        }
        return null;
    }
}
