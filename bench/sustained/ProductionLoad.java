import java.io.BufferedReader;
import java.io.FileReader;
import java.io.InputStreamReader;
import java.nio.ByteBuffer;
import java.nio.charset.StandardCharsets;
import java.time.Duration;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.List;
import java.util.Properties;
import java.util.Random;
import java.util.concurrent.locks.LockSupport;
import org.HdrHistogram.Recorder;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.serialization.ByteArrayDeserializer;
import org.apache.kafka.common.serialization.ByteArraySerializer;

/**
 * One producer and several consumer groups of one member each, driven by production.py.
 *
 * <p>The arguments are a file of client properties, the topic, the number of groups and the record
 * size. Each input line has a rate, or 0 for the peak rate, and a duration in seconds. A line of JSON
 * follows once every group has received every record. Any error ends the process.
 */
public final class ProductionLoad {
    /** A record starts with its number and the time at which it was due. */
    private static final int HEADER_BYTES = 16;
    /** The lead of the producer over the slowest group, which keeps the peak rate sustainable. */
    private static final int LAG_RECORDS_MAX = 16_384;
    private static final int PAYLOADS_COUNT = 4_096;
    private static final long MILLISECOND_NS = 1_000_000;
    private static final long STALL_NS = 60_000 * MILLISECOND_NS;

    private final Properties properties = new Properties();
    private final List<Group> groups = new ArrayList<>();
    private final Recorder latenciesUs = new Recorder(3);
    private final byte[][] payloads = new byte[PAYLOADS_COUNT][];
    private final String topic;
    private final KafkaProducer<byte[], byte[]> producer;
    private long sent;

    public static void main(String[] arguments) throws Exception {
        Thread.setDefaultUncaughtExceptionHandler((thread, error) -> exitOnError(error));
        var load = new ProductionLoad(
                arguments[0], arguments[1], Integer.parseInt(arguments[2]), Integer.parseInt(arguments[3]));
        new BufferedReader(new InputStreamReader(System.in)).lines().forEach(line -> {
            String[] words = line.split(" ");
            load.measure(Double.parseDouble(words[0]), Double.parseDouble(words[1]));
        });
        System.exit(0);
    }

    private ProductionLoad(String path, String topic, int groupsCount, int recordBytes) throws Exception {
        try (var file = new FileReader(path)) {
            properties.load(file);
        }
        this.topic = topic;
        var random = new Random(1);
        Arrays.setAll(payloads, index -> createPayload(random, recordBytes));
        producer = new KafkaProducer<>(properties, new ByteArraySerializer(), new ByteArraySerializer());
        for (int index = 0; index < groupsCount; index++) {
            groups.add(new Group("group-" + index));
        }
        groups.forEach(Thread::start);
    }

    /** Returns lines of JSON with repeated names and random values. */
    private static byte[] createPayload(Random random, int size) {
        var text = new StringBuilder();
        while (text.length() < size) {
            text.append("{\"order\":\"").append(Long.toHexString(random.nextLong()));
            text.append("\",\"customer\":").append(random.nextInt(1_000_000));
            text.append(",\"cents\":").append(random.nextInt(100_000)).append("}\n");
        }
        return Arrays.copyOf(text.toString().getBytes(StandardCharsets.UTF_8), size);
    }

    private static void exitOnError(Throwable error) {
        if (error != null) {
            System.err.println(error + (error.getCause() == null ? "" : ": " + error.getCause()));
            Runtime.getRuntime().halt(1);
        }
    }

    /** Measures each latency from the record's due time, so that a stalled producer hides nothing. */
    private void measure(double rate, double seconds) {
        long first = sent;
        long startNs = System.nanoTime();
        for (long dueNs = startNs; dueNs - startNs < seconds * 1e9; ) {
            while (System.nanoTime() < dueNs) {
                LockSupport.parkNanos(MILLISECOND_NS);
            }
            waitForGroups(LAG_RECORDS_MAX);
            byte[] value = payloads[(int) (sent % PAYLOADS_COUNT)].clone();
            ByteBuffer.wrap(value).putLong(sent++).putLong(dueNs);
            producer.send(new ProducerRecord<>(topic, value), (metadata, error) -> exitOnError(error));
            dueNs = rate == 0 ? System.nanoTime() : startNs + (long) ((sent - first) * 1e9 / rate);
        }
        producer.flush();
        waitForGroups(0);
        long elapsedNs = System.nanoTime() - startNs;
        for (Group group : groups) {
            if (group.received != sent || group.numbersSum != sent * (sent - 1) / 2) {
                throw new IllegalStateException(group.getName() + " has missed or repeated records");
            }
        }
        var latencies = latenciesUs.getIntervalHistogram();
        System.out.printf(
                "{\"count\": %s, \"seconds\": %s, \"p50_us\": %s, \"p99_us\": %s, \"p999_us\": %s}%n",
                sent - first,
                elapsedNs / 1e9,
                latencies.getValueAtPercentile(50),
                latencies.getValueAtPercentile(99),
                latencies.getValueAtPercentile(99.9));
    }

    private void waitForGroups(int lagMax) {
        long deadlineNs = System.nanoTime() + STALL_NS;
        for (Group group : groups) {
            while (sent - group.received > lagMax) {
                if (System.nanoTime() > deadlineNs) {
                    throw new IllegalStateException(
                            group.getName() + " stalled after " + group.received + " of " + sent + " records");
                }
                LockSupport.parkNanos(MILLISECOND_NS);
            }
        }
    }

    private final class Group extends Thread {
        volatile long received;
        /** Published by the write to {@code received}. */
        long numbersSum;

        Group(String name) {
            super(name);
        }

        @Override
        public void run() {
            var settings = (Properties) properties.clone();
            settings.put("group.id", getName());
            var consumer = new KafkaConsumer<>(settings, new ByteArrayDeserializer(), new ByteArrayDeserializer());
            consumer.subscribe(List.of(topic));
            while (true) {
                var records = consumer.poll(Duration.ofSeconds(1));
                long nowNs = System.nanoTime();
                records.forEach(record -> receive(record.value(), nowNs));
                received += records.count();
            }
        }

        private void receive(byte[] value, long nowNs) {
            var header = ByteBuffer.wrap(value);
            long number = header.getLong();
            byte[] expected = payloads[(int) (number % PAYLOADS_COUNT)];
            if (!Arrays.equals(value, HEADER_BYTES, value.length, expected, HEADER_BYTES, expected.length)) {
                throw new IllegalStateException("record " + number + " is corrupt");
            }
            numbersSum += number;
            latenciesUs.recordValue((nowNs - header.getLong()) / 1_000);
        }
    }
}
