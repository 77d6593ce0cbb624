package lockkeeper.spring;

import java.time.DateTimeException;
import java.time.Duration;
import java.time.Instant;
import java.time.LocalDateTime;
import java.time.ZoneId;
import java.time.ZonedDateTime;
import java.time.format.DateTimeFormatter;
import java.util.Date;
import java.util.HashSet;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Locale;
import java.util.Map;
import java.util.Objects;
import java.util.Set;
import java.util.TreeMap;
import java.util.TreeSet;
import java.util.function.Function;
import java.util.stream.Collectors;
import java.util.stream.Stream;
import org.springframework.beans.BeanUtils;
import org.springframework.util.ClassUtils;

/** The parameters of a Batch job, which are a map in Batch 5 and a set in Batch 6. */
record BatchParameters(Foreign all) {
    /** Allows for timestamps that are truncated to seconds. */
    private static final Duration CLOCK_TOLERANCE = Duration.ofSeconds(1);
    private static final List<Function<String, Instant>> TIME_FORMATS = List.of(
        text -> Instant.ofEpochMilli(Long.parseLong(text)),
        text -> Instant.ofEpochSecond(Long.parseLong(text)),
        text -> Instant.now().plusNanos(Long.parseLong(text) - System.nanoTime()),
        text -> ZonedDateTime.parse(text).toInstant(),
        text -> ZonedDateTime.parse(text,
            DateTimeFormatter.ofPattern("EEE MMM dd HH:mm:ss zzz yyyy", Locale.US)).toInstant(),
        text -> LocalDateTime.parse(text.replace(' ', 'T')).atZone(ZoneId.systemDefault())
            .toInstant());

    /** Returns the values that identify a job instance, by name. */
    Map<String, Object> identifying() {
        return values(false);
    }

    Object value(String name) {
        return values(true).get(name);
    }

    private Map<String, Object> values(boolean includesAll) {
        Map<String, Object> values = new TreeMap<>();
        byName().forEach((name, parameter) -> {
            if (includesAll || Boolean.TRUE.equals(
                    parameter.call(isSet() ? "identifying" : "isIdentifying").value())) {
                values.put(name, parameter.call(isSet() ? "value" : "getValue").value());
            }
        });
        return values;
    }

    Object instanceOf(String jobName) {
        return List.of(jobName, identifying());
    }

    /** Returns the names of the parameters that differ from {@code other}'s. */
    Set<String> differences(BatchParameters other) {
        Map<String, Object> own = values(true);
        Map<String, Object> theirs = other.values(true);
        return Stream.concat(own.keySet().stream(), theirs.keySet().stream())
            .filter(name -> !Objects.equals(own.get(name), theirs.get(name)))
            .collect(Collectors.toCollection(TreeSet::new));
    }

    /** Returns whether a parameter was read from the clock after {@code start}. */
    boolean isTimestamp(String name, Instant start) {
        Object value = value(name);
        String text = String.valueOf(value instanceof Date date ? (Object) date.getTime() : value);
        return TIME_FORMATS.stream().anyMatch(format -> {
            try {
                Instant time = format.apply(text);
                return time.isAfter(start.minus(CLOCK_TOLERANCE))
                    && time.isBefore(Instant.now().plus(CLOCK_TOLERANCE));
            } catch (DateTimeException | NumberFormatException otherFormat) {
                return false;
            }
        });
    }

    /** Returns the names of the parameters that the incrementer of {@code job} sets. */
    Set<String> incrementedBy(Foreign job) {
        Foreign next = job.call("getJobParametersIncrementer").call("getNext", of(Map.of()).all);
        return next.isNull() ? Set.of() : new BatchParameters(next).byName().keySet();
    }

    /** Returns these parameters with the identifying ones of {@code original}. */
    BatchParameters identifiedAs(BatchParameters original) {
        Map<String, Foreign> merged = byName();
        merged.keySet().removeAll(identifying().keySet());
        Map<String, Foreign> identity = original.byName();
        identity.keySet().retainAll(original.identifying().keySet());
        merged.putAll(identity);
        return of(merged);
    }

    private BatchParameters of(Map<String, Foreign> parameters) {
        Map<String, Object> values = new LinkedHashMap<>();
        parameters.forEach((name, parameter) -> values.put(name, parameter.value()));
        return new BatchParameters(new Foreign(BeanUtils.instantiateClass(ClassUtils
            .getConstructorIfAvailable(all.value().getClass(), isSet() ? Set.class : Map.class),
            isSet() ? new HashSet<>(values.values()) : values)));
    }

    private Map<String, Foreign> byName() {
        Map<String, Foreign> parameters = new LinkedHashMap<>();
        if (isSet()) {
            all.call("parameters").list()
                .forEach(parameter -> parameters.put(parameter.call("name").toString(), parameter));
        } else {
            ((Map<?, ?>) all.call("getParameters").value())
                .forEach((name, value) -> parameters.put((String) name, new Foreign(value)));
        }
        return parameters;
    }

    private boolean isSet() {
        return all.has("parameters");
    }
}
