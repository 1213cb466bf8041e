// A worker that creates its queue, and prints each body until a request fails.
// Usage: worker ENDPOINT QUEUE, with a Sprawl token in AWS_SESSION_TOKEN.
package main

import (
	"context"
	"errors"
	"fmt"
	"log"
	"os"

	"github.com/aws/aws-sdk-go-v2/aws"
	"github.com/aws/aws-sdk-go-v2/service/sqs"
	"github.com/aws/smithy-go"
)

func credentials(context.Context) (aws.Credentials, error) {
	token := os.Getenv("AWS_SESSION_TOKEN")
	return aws.Credentials{AccessKeyID: "sprawl", SecretAccessKey: "sprawl", SessionToken: token}, nil
}

func work(ctx context.Context, client *sqs.Client, name string) error {
	queue, err := client.CreateQueue(ctx, &sqs.CreateQueueInput{QueueName: &name})
	if err != nil {
		return err
	}
	fmt.Println("ready")
	for {
		received, err := client.ReceiveMessage(ctx, &sqs.ReceiveMessageInput{QueueUrl: queue.QueueUrl, WaitTimeSeconds: 20})
		if err != nil {
			return err
		}
		for _, message := range received.Messages {
			fmt.Println(*message.Body)
			done := &sqs.DeleteMessageInput{QueueUrl: queue.QueueUrl, ReceiptHandle: message.ReceiptHandle}
			if _, err := client.DeleteMessage(ctx, done); err != nil {
				return err
			}
		}
	}
}

func main() {
	client := sqs.New(sqs.Options{
		BaseEndpoint: &os.Args[1],
		Region:       "us-east-1",
		Credentials:  aws.CredentialsProviderFunc(credentials),
	})
	err := work(context.Background(), client, os.Args[2])
	response, ok := errors.AsType[smithy.APIError](err)
	if !ok {
		log.Fatal(err)
	}
	fmt.Println("stopped:", response.ErrorCode())
}
