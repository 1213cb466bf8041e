// A Spring Cloud AWS application for tests/sqs/test_failover.py, which describes its output.
// Usage: java SpringTraffic.java ENDPOINT STANDARD_QUEUE FIFO_QUEUE
import io.awspring.cloud.sqs.annotation.SqsListener;
import io.awspring.cloud.sqs.operations.MessagingOperationFailedException;
import io.awspring.cloud.sqs.operations.SqsTemplate;
import java.io.PrintStream;
import java.util.List;
import java.util.Map;
import org.springframework.boot.SpringBootConfiguration;
import org.springframework.boot.autoconfigure.EnableAutoConfiguration;
import org.springframework.boot.builder.SpringApplicationBuilder;

@SpringBootConfiguration(proxyBeanMethods = false)
@EnableAutoConfiguration
public class SpringTraffic {
    static final PrintStream OUTPUT = System.out;

    @SqsListener("${standard}")
    void runStandard(String body) {
        OUTPUT.println("ran " + body);
    }

    @SqsListener("${fifo}")
    void runFifo(String body) {
        OUTPUT.println("ran " + body);
    }

    static void produce(SqsTemplate template, String queue, String group, Thread input) {
        for (var number = 0; input.isAlive(); ) {
            var body = queue + " " + group + " " + number;
            try {
                Thread.sleep(50);
                template.send(to -> {
                    to.queue(queue).payload(body);
                    if (queue.endsWith(".fifo")) to.messageGroupId(group).messageDeduplicationId(body.replace(' ', '-'));
                });
                OUTPUT.println("sent " + body);
                number++;
            } catch (MessagingOperationFailedException error) {
                System.err.println(error.getCause());
            } catch (InterruptedException error) {
                throw new IllegalStateException(error);
            }
        }
        OUTPUT.println("stopped");
    }

    static void main(String[] arguments) {
        System.setOut(System.err); // Spring logs to standard output.
        var context = new SpringApplicationBuilder(SpringTraffic.class).properties(Map.of(
            "spring.cloud.aws.endpoint", arguments[0],
            "spring.cloud.aws.region.static", "us-east-1",
            "spring.cloud.aws.credentials.access-key", "sprawl",
            "spring.cloud.aws.credentials.secret-key", "sprawl",
            "standard", arguments[1],
            "fifo", arguments[2])).run();
        var template = context.getBean(SqsTemplate.class);
        var input = Thread.ofPlatform().start(IO::readln);
        for (var queue : List.of(arguments[1], arguments[2])) {
            for (var group : List.of("a", "b", "c")) {
                Thread.ofPlatform().start(() -> produce(template, queue, group, input));
            }
        }
    }
}
