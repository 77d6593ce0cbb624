package lockkeeper.spring;

import java.util.regex.Pattern;
import org.springframework.beans.factory.config.DestructionAwareBeanPostProcessor;
import org.springframework.util.CustomizableThreadCreator;

/**
 * Tells a run that Spring is about to interrupt its thread. The interrupt flag is not enough,
 * because a method that catches {@link InterruptedException} and returns has cleared it.
 */
record ExecutorShutdown(Instance instance) implements DestructionAwareBeanPostProcessor {
    @Override
    public boolean requiresDestruction(Object bean) {
        return bean instanceof CustomizableThreadCreator;
    }

    @Override
    public void postProcessBeforeDestruction(Object bean, String name) {
        Foreign executor = new Foreign(bean);
        boolean interrupts =
            Boolean.FALSE.equals(executor.field("waitForTasksToCompleteOnShutdown").value())
                || Boolean.TRUE.equals(executor.field("cancelRemainingTasksOnClose").value());
        if (interrupts) {
            String prefix = ((CustomizableThreadCreator) bean).getThreadNamePrefix();
            instance.runs.forEach(run -> run.noteInterruptOf(Pattern.quote(prefix) + "[0-9]+"));
        }
    }
}
