import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.ObjectMapper;
import java.io.IOException;
import java.io.StringReader;
import java.io.UncheckedIOException;
import java.util.Properties;
import org.apache.kafka.common.serialization.Serdes;
import org.apache.kafka.streams.KafkaStreams;
import org.apache.kafka.streams.StreamsBuilder;
import org.apache.kafka.streams.kstream.Materialized;

/**
 * A Kafka Streams job that publishes two running totals for every paid order: the units of its
 * product, and the number of orders with its quantity. The second needs a repartition topic.
 * Arguments: Kafka addresses, state directory, and optionally further properties.
 */
public class RunningTotals {
  private static final ObjectMapper JSON = new ObjectMapper();

  public static void main(String[] args) throws IOException {
    var builder = new StreamsBuilder();
    var quantities =
        builder.<String, String>stream("orders")
            .mapValues(RunningTotals::parse)
            .filter((product, order) -> order.get("status").asText().equals("paid"))
            .mapValues(order -> order.get("quantity").asText());
    var units =
        quantities
            .groupByKey()
            .aggregate(
                () -> 0L,
                (product, quantity, total) -> total + Long.parseLong(quantity),
                Materialized.with(Serdes.String(), Serdes.Long()));
    var orders = quantities.groupBy((product, quantity) -> quantity).count();
    units.toStream().merge(orders.toStream()).mapValues(RunningTotals::format).to("totals");

    var config = new Properties();
    config.put("application.id", "totals");
    config.put("bootstrap.servers", args[0]);
    config.put("state.dir", args[1]);
    config.put("processing.guarantee", "exactly_once_v2");
    config.put("default.key.serde", Serdes.StringSerde.class);
    config.put("default.value.serde", Serdes.StringSerde.class);
    // Publish every update, and keep a transaction open long enough for a test to interrupt it.
    config.put("statestore.cache.max.bytes", 0);
    config.put("commit.interval.ms", 3000);
    config.put("session.timeout.ms", 10_000);
    if (args.length > 2) {
      config.load(new StringReader(args[2]));
    }
    var streams = new KafkaStreams(builder.build(), config);
    streams.setStateListener(
        (state, previous) -> {
          if (state == KafkaStreams.State.ERROR) {
            Runtime.getRuntime().halt(1);
          }
        });
    streams.start();
  }

  private static JsonNode parse(String text) {
    try {
      return JSON.readTree(text);
    } catch (IOException error) {
      throw new UncheckedIOException(error);
    }
  }

  private static String format(String name, Long total) {
    return JSON.createObjectNode().put("name", name).put("total", total).toString();
  }
}
