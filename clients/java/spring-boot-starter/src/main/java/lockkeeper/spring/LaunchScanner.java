package lockkeeper.spring;

import java.lang.reflect.Method;
import java.lang.reflect.Modifier;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.HashSet;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.Timer;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.Callable;
import java.util.concurrent.CompletionService;
import java.util.concurrent.CompletionStage;
import java.util.concurrent.Executor;
import java.util.concurrent.Future;
import java.util.concurrent.Semaphore;
import java.util.concurrent.ThreadFactory;
import java.util.function.Supplier;
import java.util.stream.Stream;
import lockkeeper.spring.LaunchAnalysis.Call;
import lockkeeper.spring.Launches.Task;
import org.springframework.asm.Handle;
import org.springframework.asm.Label;
import org.springframework.asm.MethodVisitor;
import org.springframework.asm.Opcodes;
import org.springframework.asm.SpringAsmInfo;
import org.springframework.asm.Type;
import org.springframework.scheduling.TaskScheduler;
import org.springframework.util.ClassUtils;

/**
 * Reads the instructions of one method in order, and ignores branches. A finding prevents startup,
 * so it drops a task that it cannot track, and accepts any later wait as the wait for a task.
 */
final class LaunchScanner extends MethodVisitor {
    private static final List<Class<?>> TASKS =
        List.of(Runnable.class, Callable.class, Supplier.class);
    /** The types that run a task argument on another thread. */
    private static final List<Class<?>> EXECUTORS = List.of(Executor.class, CompletionStage.class,
        CompletionService.class, TaskScheduler.class, Thread.class, ThreadFactory.class,
        Timer.class);
    private static final List<Class<?>> AWAITABLES = List.of(Future.class, Thread.class,
        Executor.class, CompletionService.class, BlockingQueue.class, Semaphore.class);
    private static final Set<String> WAITS = Set.of("get", "join", "isDone", "isAlive", "close",
        "isTerminated", "invokeAll", "take", "poll", "acquire", "tryAcquire");

    private final LaunchAnalysis analysis;
    private final Method method;
    private final List<Launches> steps = new ArrayList<>();
    private final Map<Integer, Value> variables = new HashMap<>();
    /** The topmost task on the operand stack, or null. */
    private Value operand;
    private Task returned;
    private boolean handsOffParameter;
    private int line;

    /** A task with its static type, and the index of the step that runs it on this thread. */
    private record Value(Task task, Class<?> type, int step) { }

    LaunchScanner(LaunchAnalysis analysis, Method method) {
        super(SpringAsmInfo.ASM_VERSION);
        this.analysis = analysis;
        this.method = method;
        int slot = Modifier.isStatic(method.getModifiers()) ? 0 : 1;
        // The caller tracks only its last task argument.
        for (Class<?> type : method.getParameterTypes()) {
            if (isAny(TASKS, type)) {
                variables.clear();
                variables.put(slot, valueOf(Task.PARAMETER, type));
            }
            slot += Type.getType(type).getSize();
        }
    }

    /** Whether a library method may wait for a task, or be part of a loop that polls for it. */
    static boolean isWait(Call call) {
        return isAny(AWAITABLES, call.owner()) && WAITS.contains(call.name())
            || call.name().matches("wait|sleep|(await|block|park|arriveAndAwait)([A-Z].*)?"
                + "|.*Uninterruptibly")
            || call.descriptor().startsWith("(Ljava/util/concurrent/Future;")
            // Spring's executors can be configured to await their tasks at shutdown.
            || call.owner().getName().startsWith("org.springframework.scheduling.")
                && call.name().matches("shutdown|destroy");
    }

    Launches result() {
        return steps.stream().reduce(new Launches(false, false,
            handsOffParameter ? Set.of(Task.PARAMETER) : Set.of(), null, returned), Launches::then);
    }

    @Override
    public void visitLineNumber(int number, Label start) {
        line = number;
    }

    @Override
    public void visitInvokeDynamicInsn(String name, String descriptor, Handle bootstrap,
            Object... arguments) {
        if (bootstrap.getOwner().equals("java/lang/invoke/LambdaMetafactory")
                && arguments[1] instanceof Handle body) {
            Call call = new Call(analysis.load(Type.getObjectType(body.getOwner())), body.getName(),
                body.getDesc(), body.getTag() == Opcodes.H_INVOKEVIRTUAL
                    || body.getTag() == Opcodes.H_INVOKEINTERFACE);
            Value lambda = valueOf(
                new Task(call, method.getDeclaringClass().getName() + "$$Lambda"),
                analysis.load(Type.getReturnType(descriptor)));
            boolean isWrapper = takesOperand(descriptor) && !analysis.follow(call).canLaunch();
            operand = isWrapper ? new Value(operand.task, lambda.type, operand.step) : lambda;
        }
    }

    @Override
    public void visitMethodInsn(int opcode, String ownerName, String name, String descriptor,
            boolean isInterface) {
        Class<?> owner = analysis.load(Type.getObjectType(ownerName));
        boolean isConstructor = name.equals("<init>");
        Class<?> result = isConstructor ? owner : analysis.load(Type.getReturnType(descriptor));
        Launches callee = analysis.follow(new Call(owner, name, descriptor,
            opcode == Opcodes.INVOKEVIRTUAL || opcode == Opcodes.INVOKEINTERFACE));
        if (takesOperand(descriptor)) {
            if (isAny(EXECUTORS, owner) || ownerName.startsWith("java/lang/Thread$Builder")
                    || callee.handedOff().contains(Task.PARAMETER)) {
                handOff();
            } else {
                operand = isAny(TASKS, result) ? new Value(operand.task, result, operand.step)
                    : null;
            }
        } else if (isAny(TASKS, result)) {
            operand = callee.returned() != null ? valueOf(callee.returned(), result)
                : instanceOf(result);
            if (isConstructor && Thread.class.isAssignableFrom(owner)) {
                handOff();
            }
        } else if (result == void.class || operand != null && owner == operand.type) {
            operand = null;
        }
        steps.add(callee);
    }

    @Override
    public void visitFieldInsn(int opcode, String owner, String name, String descriptor) {
        Class<?> type = analysis.load(Type.getType(descriptor));
        if (opcode == Opcodes.PUTFIELD || opcode == Opcodes.PUTSTATIC) {
            operand = null;
        } else if (isAny(TASKS, type)) {
            operand = instanceOf(type);
        }
    }

    @Override
    public void visitTypeInsn(int opcode, String name) {
        Class<?> type = analysis.load(Type.getObjectType(name));
        if (opcode == Opcodes.CHECKCAST && operand == null && isAny(TASKS, type)) {
            operand = instanceOf(type);
        }
    }

    @Override
    public void visitVarInsn(int opcode, int slot) {
        if (opcode == Opcodes.ASTORE) {
            variables.put(slot, operand);
            operand = null;
        } else if (opcode == Opcodes.ALOAD && variables.get(slot) != null) {
            operand = variables.get(slot);
        }
    }

    @Override
    public void visitInsn(int opcode) {
        if (opcode == Opcodes.ARETURN && operand != null && operand.task != Task.PARAMETER) {
            returned = operand.task;
            if (isAny(TASKS, method.getReturnType())) {
                // The caller decides where the task runs.
                steps.set(operand.step, Launches.NONE);
            }
        }
        if (opcode == Opcodes.ARETURN || opcode == Opcodes.POP || opcode == Opcodes.AASTORE) {
            operand = null;
        }
    }

    private void handOff() {
        Launches body = bodyOf(operand.task);
        handsOffParameter |= operand.task == Task.PARAMETER;
        steps.set(operand.step, Launches.NONE);
        if (body.canLaunch()) {
            Set<Task> tasks = new HashSet<>(body.handedOff());
            tasks.add(operand.task);
            steps.add(new Launches(true, false, tasks,
                ClassUtils.getQualifiedMethodName(method) + ", line " + line, null));
        }
        operand = null;
    }

    private Value instanceOf(Class<?> type) {
        Call body = Runnable.class.isAssignableFrom(type) ? new Call(type, "run", "()V", true)
            : new Call(type, Callable.class.isAssignableFrom(type) ? "call" : "get",
                "()Ljava/lang/Object;", true);
        return valueOf(new Task(body, ""), type);
    }

    /** Until a task is handed off, it counts as running where it is created. */
    private Value valueOf(Task task, Class<?> type) {
        steps.add(bodyOf(task));
        return new Value(task, type, steps.size() - 1);
    }

    private Launches bodyOf(Task task) {
        return task == Task.PARAMETER ? Launches.NONE : analysis.follow(task.body());
    }

    private boolean takesOperand(String descriptor) {
        return operand != null && Stream.of(Type.getArgumentTypes(descriptor)).map(analysis::load)
            .anyMatch(type -> type != Object.class && type.isAssignableFrom(operand.type));
    }

    private static boolean isAny(List<Class<?>> supertypes, Class<?> type) {
        return supertypes.stream().anyMatch(supertype -> supertype.isAssignableFrom(type));
    }
}
