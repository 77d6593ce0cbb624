package lockkeeper.spring;

import io.micrometer.core.instrument.binder.MeterBinder;
import java.lang.annotation.Annotation;
import java.util.Arrays;
import java.util.List;
import lockkeeper.Jackson3Codec;
import lockkeeper.Lockkeeper;
import lockkeeper.ResultCodec;
import org.springframework.aop.Advisor;
import org.springframework.aop.Pointcut;
import org.springframework.aop.support.ComposablePointcut;
import org.springframework.aop.support.DefaultPointcutAdvisor;
import org.springframework.aop.support.annotation.AnnotationMatchingPointcut;
import org.springframework.beans.factory.ObjectProvider;
import org.springframework.beans.factory.SmartInitializingSingleton;
import org.springframework.beans.factory.config.BeanDefinition;
import org.springframework.beans.factory.config.ConfigurableListableBeanFactory;
import org.springframework.boot.autoconfigure.AutoConfiguration;
import org.springframework.boot.autoconfigure.condition.ConditionalOnClass;
import org.springframework.boot.autoconfigure.condition.ConditionalOnMissingBean;
import org.springframework.boot.context.properties.EnableConfigurationProperties;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Configuration;
import org.springframework.context.annotation.Import;
import org.springframework.context.annotation.Role;
import org.springframework.scheduling.annotation.SchedulingConfigurer;
import org.springframework.util.ClassUtils;
import tools.jackson.databind.json.JsonMapper;

/** Provides a client that connects on first use, and enables the annotations. */
@AutoConfiguration
@EnableConfigurationProperties(LockkeeperProperties.class)
@Import(Infrastructure.class)
public class LockkeeperAutoConfiguration {
    /** Inside Spring Security's advice, and outside that of transactions and caches. */
    private static final int ORDER = 10_000;
    /** The types of the beans that must outlive the work under a lock. */
    private static final List<String> RESOURCES =
        List.of("javax.sql.DataSource", "org.springframework.transaction.TransactionManager");

    /** Spring Boot calls this constructor. */
    public LockkeeperAutoConfiguration() { }

    @Bean
    @ConditionalOnMissingBean
    Lockkeeper lockkeeper(LockkeeperProperties properties, ObjectProvider<ResultCodec> codecs) {
        Lockkeeper.Builder builder = properties.builder();
        codecs.ifAvailable(builder::resultCodec);
        return builder.connectLazy();
    }

    /** Closing the client waits for running jobs, so it precedes the closing of the databases. */
    @Bean
    SmartInitializingSingleton lockkeeperShutdownOrder(ConfigurableListableBeanFactory beans) {
        ClassLoader loader = beans.getBeanClassLoader();
        return () -> RESOURCES.stream().filter(type -> ClassUtils.isPresent(type, loader))
            .map(type -> ClassUtils.resolveClassName(type, loader))
            .flatMap(type -> Arrays.stream(beans.getBeanNamesForType(type, false, false)))
            .forEach(resource -> Arrays.stream(beans.getBeanNamesForType(Lockkeeper.class))
                .forEach(client -> beans.registerDependentBean(resource, client)));
    }

    @Bean
    SmartInitializingSingleton lockkeeperCommitCheck(ConfigurableListableBeanFactory beans) {
        return () -> Transactions.checkBeforeCommits(beans);
    }

    /** Runs after the application's own configurers, which may replace the scheduler. */
    @Bean
    SchedulingConfigurer lockkeeperScheduling(GuardedMethods methods, Instance instance) {
        return tasks -> {
            methods.requireTasks(tasks);
            tasks.setTaskScheduler(new JobScheduler(tasks.getScheduler(), methods, instance));
        };
    }

    @Bean
    @Role(BeanDefinition.ROLE_INFRASTRUCTURE)
    static Advisor lockkeeperAdvisor(LockInterceptor interceptor) {
        var methods = new ComposablePointcut(annotated(WithLock.class))
            .union(annotated(RunOnce.class));
        var advisor = new DefaultPointcutAdvisor(methods, interceptor);
        advisor.setOrder(ORDER);
        return advisor;
    }

    private static Pointcut annotated(Class<? extends Annotation> type) {
        return new AnnotationMatchingPointcut(null, type, true);
    }

    @Configuration(proxyBeanMethods = false)
    @ConditionalOnClass(MeterBinder.class)
    static class MetricsConfiguration {
        @Bean
        LockkeeperMetrics lockkeeperMetrics(Lockkeeper client) {
            return new LockkeeperMetrics(client);
        }
    }

    @Configuration(proxyBeanMethods = false)
    @ConditionalOnClass(JsonMapper.class)
    static class JacksonConfiguration {
        @Bean
        @ConditionalOnMissingBean
        ResultCodec lockkeeperResultCodec(ObjectProvider<JsonMapper> mappers) {
            return new Jackson3Codec(mappers.getIfUnique(JsonMapper::new));
        }
    }
}
