package lockkeeper.spring;

import java.lang.reflect.InvocationHandler;
import java.lang.reflect.Proxy;
import java.time.Duration;
import java.util.stream.Stream;
import lockkeeper.Lockkeeper;
import lockkeeper.LockkeeperException;
import org.springframework.beans.factory.FactoryBean;
import org.springframework.beans.factory.ObjectProvider;
import org.springframework.context.annotation.Condition;
import org.springframework.context.annotation.ConditionContext;
import org.springframework.core.type.AnnotatedTypeMetadata;

/** Creates the indicator that reports whether the cluster can serve the client. */
record LockkeeperHealthIndicator(ObjectProvider<Lockkeeper> clients)
        implements FactoryBean<Object> {
    /** The interface in Boot 4 or Boot 3, or null without the Actuator. */
    static final Class<?> TYPE = Stream.of("health.contributor", "actuate.health")
        .map(name -> Foreign.type("org.springframework.boot." + name + ".HealthIndicator"))
        .filter(type -> !type.isNull()).map(type -> (Class<?>) type.value()).findFirst()
        .orElse(null);

    private static final Duration TIMEOUT = Duration.ofSeconds(3);

    /** Matches if the application has health indicators. */
    static final class IsSupported implements Condition {
        @Override
        public boolean matches(ConditionContext context, AnnotatedTypeMetadata metadata) {
            return TYPE != null;
        }
    }

    @Override
    public Class<?> getObjectType() {
        return TYPE;
    }

    @Override
    public Object getObject() {
        return Proxy.newProxyInstance(TYPE.getClassLoader(), new Class<?>[] {TYPE},
            (proxy, method, arguments) -> switch (method.getName()) {
                case "equals" -> proxy == arguments[0];
                case "hashCode", "toString" -> method.invoke(this);
                default -> method.isDefault()
                    ? InvocationHandler.invokeDefault(proxy, method, arguments) : health();
            });
    }

    private Object health() {
        Lockkeeper client = clients.getObject();
        Foreign health = Foreign.type(TYPE.getPackageName() + ".Health").call("up");
        try {
            client.ping(TIMEOUT);
        } catch (LockkeeperException error) {
            health.call("down", error);
        } catch (InterruptedException interrupt) {
            Thread.currentThread().interrupt();
            health.call("unknown");
        }
        return health.call("withDetail", "session", client.state()).call("build").value();
    }
}
