// A Watermill application for tests/sqs/test_failover.py, which describes its output.
// Usage: watermill ENDPOINT STANDARD_QUEUE FIFO_QUEUE
package main

import (
	"context"
	"fmt"
	"io"
	"log"
	"os"
	"strings"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill-aws/sqs"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/aws/aws-sdk-go-v2/aws"
	awssqs "github.com/aws/aws-sdk-go-v2/service/sqs"
	"github.com/aws/aws-sdk-go-v2/service/sqs/types"
)

func credentials(context.Context) (aws.Credentials, error) {
	return aws.Credentials{AccessKeyID: "sprawl", SecretAccessKey: "sprawl"}, nil
}

// sendInput adds the ids that a FIFO queue needs, which Watermill leaves to the application.
func sendInput(ctx context.Context, url sqs.QueueURL, sent *types.Message) (*awssqs.SendMessageInput, error) {
	input, err := sqs.GenerateSendMessageInputDefault(ctx, url, sent)
	if err == nil && strings.HasSuffix(string(url), ".fifo") {
		input.MessageGroupId = sent.MessageAttributes["group"].StringValue
		input.MessageDeduplicationId = sent.MessageAttributes[sqs.UUIDAttribute].StringValue
	}
	return input, err
}

func produce(input context.Context, publisher *sqs.Publisher, queue, group string) {
	for number := 0; input.Err() == nil; time.Sleep(50 * time.Millisecond) {
		body := fmt.Sprintf("%s %s %d", queue, group, number)
		job := message.NewMessage(fmt.Sprintf("%s-%d", group, number), []byte(body))
		job.Metadata.Set("group", group)
		if err := publisher.Publish(queue, job); err != nil {
			log.Print(err)
			continue
		}
		fmt.Println("sent", body)
		number++
	}
	fmt.Println("stopped")
}

func run(job *message.Message) error {
	fmt.Println("ran", string(job.Payload))
	return nil
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

func main() {
	logger := watermill.NewStdLogger(false, false)
	config := aws.Config{
		BaseEndpoint: &os.Args[1],
		Region:       "us-east-1",
		Credentials:  aws.CredentialsProviderFunc(credentials),
	}
	publisher := must(sqs.NewPublisher(sqs.PublisherConfig{AWSConfig: config, GenerateSendMessageInput: sendInput}, logger))
	subscriber := must(sqs.NewSubscriber(sqs.SubscriberConfig{AWSConfig: config}, logger))
	router := must(message.NewRouter(message.RouterConfig{}, logger))
	input, closeInput := context.WithCancel(context.Background())
	go func() {
		must(io.ReadAll(os.Stdin))
		closeInput()
	}()
	for _, queue := range os.Args[2:] {
		router.AddConsumerHandler(queue, queue, subscriber, run)
		for _, group := range []string{"a", "b", "c"} {
			go produce(input, publisher, queue, group)
		}
	}
	log.Fatal(router.Run(context.Background()))
}
