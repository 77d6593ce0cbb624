package lockkeeper.spring;

import java.util.HashSet;
import java.util.List;
import java.util.Set;
import java.util.stream.IntStream;

/**
 * What {@link LaunchAnalysis} has found in a piece of code.
 *
 * @param canLaunch whether it can launch a Batch job, on any thread
 * @param waits whether it can wait for another thread
 * @param handedOff the tasks that it gives to other threads, if they launch or are its parameters
 * @param unawaited where it hands off a launch that no wait follows, or null
 * @param returned the task that it returns, or null
 */
record Launches(boolean canLaunch, boolean waits, Set<Task> handedOff, String unawaited,
        Task returned) {
    static final Launches NONE = new Launches(false, false, Set.of(), null, null);
    static final Launches LAUNCH = new Launches(true, false, Set.of(), null, null);
    static final Launches WAIT = new Launches(false, true, Set.of(), null, null);

    /**
     * A lambda, a method reference, or an object such as a {@link Runnable}.
     *
     * @param caller the prefix of the name of the class that calls {@code body}
     */
    record Task(LaunchAnalysis.Call body, String caller) {
        /** Stands for any task that the code has received from its caller. */
        static final Task PARAMETER = new Task(null, "");

        /** {@code stack} must include hidden frames. */
        boolean isOn(List<StackWalker.StackFrame> stack) {
            return body != null && IntStream.range(1, stack.size()).anyMatch(at ->
                stack.get(at).getClassName().startsWith(caller)
                    && stack.get(at - 1).getMethodName().equals(body.name())
                    && body.owner().isAssignableFrom(stack.get(at - 1).getDeclaringClass()));
        }
    }

    /** Appends code that runs later on the same thread. */
    Launches then(Launches next) {
        Set<Task> tasks = new HashSet<>(next.handedOff);
        tasks.remove(Task.PARAMETER);
        tasks.addAll(handedOff);
        return new Launches(canLaunch || next.canLaunch, waits || next.waits, tasks,
            next.waits || next.unawaited != null ? next.unawaited : unawaited, returned);
    }
}
