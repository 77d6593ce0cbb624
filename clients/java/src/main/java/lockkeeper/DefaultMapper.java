package lockkeeper;

import com.fasterxml.jackson.annotation.JsonFormat;
import com.fasterxml.jackson.databind.DeserializationFeature;
import com.fasterxml.jackson.databind.ObjectMapper;
import com.fasterxml.jackson.databind.SerializationFeature;
import com.fasterxml.jackson.datatype.jsr310.JavaTimeModule;
import java.time.Duration;
import java.time.Instant;
import java.time.LocalDate;
import java.time.LocalDateTime;
import java.time.LocalTime;
import java.time.OffsetDateTime;
import java.time.OffsetTime;
import java.time.YearMonth;
import java.time.ZonedDateTime;
import java.util.List;

/** The Jackson 2 mapper of a client that was not given one. */
final class DefaultMapper {
    static final ObjectMapper INSTANCE = create();

    private DefaultMapper() { }

    private static ObjectMapper create() {
        ObjectMapper mapper = new ObjectMapper()
            .enable(DeserializationFeature.FAIL_ON_NULL_FOR_PRIMITIVES)
            .disable(DeserializationFeature.ADJUST_DATES_TO_CONTEXT_TIME_ZONE)
            .enable(SerializationFeature.WRITE_DATES_WITH_ZONE_ID);
        // The global setting would also change java.util.Date, and with it the hashes of inputs.
        for (Class<?> type : List.of(Duration.class, Instant.class, LocalDate.class,
                LocalDateTime.class, LocalTime.class, OffsetDateTime.class, OffsetTime.class,
                YearMonth.class, ZonedDateTime.class)) {
            mapper.configOverride(type)
                .setFormat(JsonFormat.Value.forShape(JsonFormat.Shape.STRING));
        }
        return mapper.registerModule(new JavaTimeModule());
    }
}
