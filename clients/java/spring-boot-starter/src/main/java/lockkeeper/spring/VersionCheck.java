package lockkeeper.spring;

import org.springframework.boot.SpringBootVersion;
import org.springframework.context.ApplicationContextInitializer;
import org.springframework.context.ConfigurableApplicationContext;

/**
 * Rejects Spring Boot before 3.4.4, which cannot parse Java 25 class files. It is an initializer,
 * because the oldest versions would ignore the auto-configuration and run the annotated methods
 * without their locks.
 */
final class VersionCheck implements ApplicationContextInitializer<ConfigurableApplicationContext> {
    @Override
    public void initialize(ConfigurableApplicationContext context) {
        String version = SpringBootVersion.getVersion();
        if (version != null && version.matches("([12]|3\\.[0-3]|3\\.4\\.[0-3])\\b.*")) {
            throw new IllegalStateException("the Lockkeeper starter requires Spring Boot 3.4.4 or "
                + "later, but this is " + version + ". Upgrade, or use lockkeeper-client directly");
        }
    }
}
