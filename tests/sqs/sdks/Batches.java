// Sends, receives and deletes a batch. The SDK throws if a digest of a body or of attributes is wrong.
// Usage: java Batches.java ENDPOINT
import software.amazon.awssdk.auth.credentials.EnvironmentVariableCredentialsProvider;
import software.amazon.awssdk.core.SdkBytes;
import software.amazon.awssdk.regions.Region;
import software.amazon.awssdk.services.sqs.SqsClient;
import software.amazon.awssdk.services.sqs.model.DeleteMessageBatchRequestEntry;
import software.amazon.awssdk.services.sqs.model.Message;
import software.amazon.awssdk.services.sqs.model.MessageAttributeValue;
import software.amazon.awssdk.services.sqs.model.QueueDoesNotExistException;
import software.amazon.awssdk.services.sqs.model.SendMessageBatchRequestEntry;

final Map<String, MessageAttributeValue> attributes = Map.of(
    "image", MessageAttributeValue.builder().dataType("Binary.png")
        .binaryValue(SdkBytes.fromByteArray(new byte[] {0, -1, 10})).build(),
    "Zone", MessageAttributeValue.builder().dataType("String").stringValue("é 🐍").build(),
    "price", MessageAttributeValue.builder().dataType("Number").stringValue("1.50").build());

void main(String[] arguments) {
    try (var sqs = SqsClient.builder().endpointOverride(URI.create(arguments[0])).region(Region.US_EAST_1)
            .credentialsProvider(EnvironmentVariableCredentialsProvider.create())
            .checksumValidationEnabled(true).build()) {
        var url = sqs.createQueue(request -> request.queueName("java")).queueUrl();
        var sends = IntStream.range(0, 10).mapToObj(number -> SendMessageBatchRequestEntry.builder()
            .id("m" + number).messageBody("<\"é\n" + number).messageAttributes(attributes).build()).toList();
        IO.println("sent " + sqs.sendMessageBatch(request -> request.queueUrl(url).entries(sends)).successful().size());

        var messages = new ArrayList<Message>();
        while (messages.size() < sends.size()) {
            messages.addAll(sqs.receiveMessage(request -> request.queueUrl(url).maxNumberOfMessages(10)
                .waitTimeSeconds(20).messageAttributeNames("All")).messages());
        }
        var intact = messages.stream().filter(message -> message.messageAttributes().equals(attributes)).count();
        IO.println("received " + intact + " with their attributes");

        var deletes = messages.stream().map(message -> DeleteMessageBatchRequestEntry.builder()
            .id(UUID.fromString(message.messageId()).toString()).receiptHandle(message.receiptHandle()).build()).toList();
        var deleted = sqs.deleteMessageBatch(request -> request.queueUrl(url).entries(deletes));
        IO.println("deleted " + deleted.successful().size());

        sqs.deleteQueue(request -> request.queueUrl(url));
        try {
            sqs.receiveMessage(request -> request.queueUrl(url));
        } catch (QueueDoesNotExistException error) {
            IO.println(error.getClass().getSimpleName() + " " + error.awsErrorDetails().errorCode());
        }
    }
}
