package lockkeeper.spring;

import java.io.IOException;
import java.io.InputStream;
import java.lang.reflect.Method;
import java.lang.reflect.Modifier;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.stream.Stream;
import org.apache.commons.logging.LogFactory;
import org.springframework.aop.framework.autoproxy.AutoProxyUtils;
import org.springframework.asm.ClassReader;
import org.springframework.asm.ClassVisitor;
import org.springframework.asm.MethodVisitor;
import org.springframework.asm.SpringAsmInfo;
import org.springframework.asm.Type;
import org.springframework.beans.factory.config.ConfigurableListableBeanFactory;
import org.springframework.core.annotation.AnnotatedElementUtils;
import org.springframework.util.ClassUtils;
import org.springframework.util.ReflectionUtils;

/**
 * Finds the Batch launches in a bean's method and in the application code that it calls.
 *
 * <p>It reads bytecode, because nothing reports that a thread has given a task to a plain executor.
 * By the time the task launches its job, the run would already be recorded as completed.
 */
final class LaunchAnalysis {
    private static final int DEPTH_MAX = 50;

    private final ConfigurableListableBeanFactory beans;
    private final Class<?> root;
    /** The first two parts of the bean's package, such as {@code com.example.}. */
    private final String domain;
    private final Map<Call, Launches> known = new HashMap<>();
    private int depth;

    /** A reference to a method, as in a call instruction. */
    record Call(Class<?> owner, String name, String descriptor, boolean isVirtual) { }

    private LaunchAnalysis(ConfigurableListableBeanFactory beans, Class<?> root) {
        this.beans = beans;
        this.root = root;
        domain = root.getPackageName().replaceFirst("^([^.]+\\.[^.]+).*", "$1") + ".";
    }

    static Launches of(ConfigurableListableBeanFactory beans, Class<?> type, Method method) {
        return BatchBeans.REPOSITORY.isNull() ? Launches.NONE
            : new LaunchAnalysis(beans, type).follow(
                new Call(type, method.getName(), Type.getMethodDescriptor(method), false));
    }

    Launches follow(Call call) {
        if (BatchBeans.isLaunch(call.owner, call.name)) {
            return Launches.LAUNCH;
        }
        if (!known.containsKey(call) && depth < DEPTH_MAX) {
            // A recursive call finds this entry.
            known.put(call, Launches.NONE);
            depth++;
            try {
                known.put(call, read(call));
            } catch (IOException | RuntimeException | LinkageError error) {
                LogFactory.getLog(RunOnce.class).debug("Cannot analyze " + call, error);
            } finally {
                depth--;
            }
        }
        return known.getOrDefault(call, Launches.NONE);
    }

    /** Loads a class without initializing it. It returns {@code void} for an absent class. */
    Class<?> load(Type type) {
        try {
            return ClassUtils.forName(type.getClassName(), root.getClassLoader());
        } catch (ClassNotFoundException | LinkageError absent) {
            return void.class;
        }
    }

    private boolean isApplication(Class<?> type) {
        return type.getProtectionDomain() == root.getProtectionDomain()
            || type.getName().startsWith(domain);
    }

    private Launches read(Call call) throws IOException {
        Method method = isApplication(call.owner) ? find(call.owner, call) : null;
        if (method != null && call.isVirtual && !Modifier.isPrivate(method.getModifiers())) {
            method = find(implementationOf(call.owner), call);
        }
        if (method == null || !isApplication(method.getDeclaringClass())) {
            return LaunchScanner.isWait(call) ? Launches.WAIT : Launches.NONE;
        }
        Class<?> type = method.getDeclaringClass();
        if (!type.isAssignableFrom(root)
                && AnnotatedElementUtils.hasAnnotation(method, RunOnce.class)) {
            // Another bean's job has its own run.
            return Launches.NONE;
        }
        var scanner = new LaunchScanner(this, method);
        try (InputStream file = type.getResourceAsStream(ClassUtils.getClassFileName(type))) {
            new ClassReader(file).accept(new ClassVisitor(SpringAsmInfo.ASM_VERSION) {
                @Override
                public MethodVisitor visitMethod(int access, String name, String descriptor,
                        String signature, String[] exceptions) {
                    return name.equals(call.name) && descriptor.equals(call.descriptor) ? scanner
                        : null;
                }
            }, ClassReader.SKIP_FRAMES);
        }
        return scanner.result();
    }

    /** Returns the class of the only bean of a type, or else that type. */
    private Class<?> implementationOf(Class<?> type) {
        if (!type.isInterface() && type.isAssignableFrom(root)) {
            return root;
        }
        List<Class<?>> classes = Stream.of(beans.getBeanNamesForType(type, true, false))
            .map(name -> AutoProxyUtils.determineTargetClass(beans, name))
            .filter(found -> found != null && type.isAssignableFrom(found))
            .<Class<?>>map(ClassUtils::getUserClass).distinct().toList();
        return classes.size() == 1 ? classes.get(0) : type;
    }

    private static Method find(Class<?> type, Call call) {
        return Stream.of(ReflectionUtils.getAllDeclaredMethods(type))
            .filter(method -> method.getName().equals(call.name)
                && Type.getMethodDescriptor(method).equals(call.descriptor))
            .findFirst().orElse(null);
    }
}
