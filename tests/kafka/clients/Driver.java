import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.nio.charset.StandardCharsets;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.Properties;
import java.util.StringJoiner;
import java.util.concurrent.Future;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.clients.producer.RecordMetadata;
import org.apache.kafka.common.serialization.ByteArrayDeserializer;
import org.apache.kafka.common.serialization.ByteArraySerializer;

/** Drives Apache Kafka's Java client. drivers.py describes the commands. */
public class Driver {
  public static void main(String[] args) throws Exception {
    var config = new Properties();
    config.put("bootstrap.servers", args[1]);
    if (args[0].equals("produce")) {
      produce(config, args[2], args[3]);
    } else {
      consume(config, args[2], args[3], Integer.parseInt(args[4]));
    }
  }

  static void produce(Properties config, String topic, String codec) throws Exception {
    if (!codec.equals("default")) {
      config.put("compression.type", codec);
    }
    var input = new BufferedReader(new InputStreamReader(System.in, StandardCharsets.UTF_8));
    var serializer = new ByteArraySerializer();
    try (var producer = new KafkaProducer<>(config, serializer, serializer)) {
      var receipts = new ArrayList<Future<RecordMetadata>>();
      for (String line; (line = input.readLine()) != null; ) {
        var fields = line.split("\t", -1);
        var timestamp = Long.valueOf(fields[0]);
        var record = new ProducerRecord<>(topic, null, timestamp, bytes(fields[1]), bytes(fields[2]));
        for (int i = 3; i < fields.length; i += 2) {
          record.headers().add(fields[i], bytes(fields[i + 1]));
        }
        receipts.add(producer.send(record));
      }
      for (var receipt : receipts) {
        System.out.println(receipt.get().partition() + "\t" + receipt.get().offset());
      }
    }
  }

  static void consume(Properties config, String topic, String group, int count) {
    config.put("group.id", group);
    config.put("auto.offset.reset", "earliest");
    var deserializer = new ByteArrayDeserializer();
    try (var consumer = new KafkaConsumer<>(config, deserializer, deserializer)) {
      consumer.subscribe(List.of(topic));
      while (count > 0) {
        for (var record : consumer.poll(Duration.ofSeconds(1))) {
          var line = new StringJoiner("\t", "", "\n");
          line.add(record.partition() + "\t" + record.offset() + "\t" + record.timestamp());
          line.add(text(record.key())).add(text(record.value()));
          record.headers().forEach(header -> line.add(header.key()).add(text(header.value())));
          System.out.writeBytes(bytes(line.toString()));
          count--;
        }
      }
    }
  }

  static byte[] bytes(String text) {
    return text.equals("NULL") ? null : text.getBytes(StandardCharsets.UTF_8);
  }

  static String text(byte[] bytes) {
    return bytes == null ? "NULL" : new String(bytes, StandardCharsets.UTF_8);
  }
}
