package lockkeeper.spring;

import org.springframework.boot.SpringBootVersion;
import org.springframework.context.ApplicationContextInitializer;
import org.springframework.context.ConfigurableApplicationContext;

/**
 * Rejects Spring Boot before 3.2. It is an initializer, because the oldest versions would ignore
 * the auto-configuration and run the annotated methods without their locks.
 */
final class VersionCheck implements ApplicationContextInitializer<ConfigurableApplicationContext> {
    @Override
    public void initialize(ConfigurableApplicationContext context) {
        String version = SpringBootVersion.getVersion();
        if (version != null && version.matches("([12]|3\\.[01])\\..*")) {
            throw new IllegalStateException("the Lockkeeper starter requires Spring Boot 3.2 or "
                + "later, but this is " + version + ". Upgrade, or use lockkeeper-client directly");
        }
    }
}
