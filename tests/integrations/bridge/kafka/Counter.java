import java.time.Duration;
import java.util.List;
import java.util.Properties;
import java.util.TreeSet;
import org.apache.kafka.common.serialization.Serdes;
import org.apache.kafka.streams.KafkaStreams;
import org.apache.kafka.streams.StoreQueryParameters;
import org.apache.kafka.streams.StreamsBuilder;
import org.apache.kafka.streams.errors.InvalidStateStoreException;
import org.apache.kafka.streams.kstream.Materialized;
import org.apache.kafka.streams.kstream.TimeWindows;
import org.apache.kafka.streams.state.QueryableStoreType;
import org.apache.kafka.streams.state.QueryableStoreTypes;

/**
 * Counts the words of the topic "lines", in all and by minute, and keeps a table of "prices".
 *
 * The counts go to the topic "counts". After each change it prints its stores on one line.
 * The arguments are settings, each as NAME=VALUE.
 */
public class Counter {
    public static void main(String[] arguments) throws InterruptedException {
        var settings = new Properties();
        settings.put("application.id", "counter");
        settings.put("default.key.serde", Serdes.StringSerde.class);
        settings.put("default.value.serde", Serdes.StringSerde.class);
        for (var argument : arguments) {
            var parts = argument.split("=", 2);
            settings.put(parts[0], parts[1]);
        }

        var builder = new StreamsBuilder();
        var words = builder.<String, String>stream("lines")
            .flatMapValues(line -> List.of(line.split(" ")))
            .groupBy((key, word) -> word);
        words.count(Materialized.as("words")).toStream().mapValues(Object::toString).to("counts");
        var minutes = TimeWindows.ofSizeAndGrace(Duration.ofMinutes(1), Duration.ofHours(1));
        words.windowedBy(minutes).count(Materialized.as("minutes"));
        builder.table("prices", Materialized.as("latest"));

        var streams = new KafkaStreams(builder.build(), settings);
        Runtime.getRuntime().addShutdownHook(new Thread(streams::close));
        streams.start();
        var printed = "";
        while (streams.state() != KafkaStreams.State.ERROR) {
            var content = contentOf(streams);
            if (content != null && !content.equals(printed)) {
                System.out.println("state " + (printed = content));
            }
            Thread.sleep(100);
        }
        System.exit(1);
    }

    /** Returns the entries of all stores; null while they cannot be read. */
    static String contentOf(KafkaStreams streams) {
        var entries = new TreeSet<String>();
        try {
            for (var name : List.of("words", "latest")) {
                try (var all = store(streams, name, QueryableStoreTypes.keyValueStore()).all()) {
                    all.forEachRemaining(one -> entries.add(name + ":" + one.key + "=" + one.value));
                }
            }
            try (var all = store(streams, "minutes", QueryableStoreTypes.windowStore()).all()) {
                all.forEachRemaining(
                    one -> entries.add(one.key.window().start() + ":" + one.key.key() + "=" + one.value));
            }
        } catch (InvalidStateStoreException | IllegalStateException error) {
            return null;
        }
        return String.join(" ", entries);
    }

    static <T> T store(KafkaStreams streams, String name, QueryableStoreType<T> type) {
        return streams.store(StoreQueryParameters.fromNameAndType(name, type));
    }
}
