import java.util.List;
import org.apache.kafka.clients.admin.AdminClientConfig;
import org.apache.kafka.clients.consumer.ConsumerConfig;
import org.apache.kafka.clients.producer.ProducerConfig;
import org.apache.kafka.common.config.ConfigDef;

/** Prints every property of the Java clients, with its default value or else "1". */
public class ClientProperties {
  public static void main(String[] arguments) {
    var definitions =
        List.of(ConsumerConfig.configDef(), ProducerConfig.configDef(), AdminClientConfig.configDef());
    for (var definition : definitions) {
      for (var key : definition.configKeys().values()) {
        var value = key.hasDefault() ? ConfigDef.convertToString(key.defaultValue, key.type) : null;
        System.out.println(key.name + "=" + (value == null || value.isEmpty() ? "1" : value));
      }
    }
  }
}
