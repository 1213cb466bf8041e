// Drives franz-go. ../drivers.py describes the commands.
package main

import (
	"bufio"
	"context"
	"fmt"
	"log"
	"os"
	"strconv"
	"strings"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
)

var codecs = map[string]kgo.CompressionCodec{
	"gzip":   kgo.GzipCompression(),
	"snappy": kgo.SnappyCompression(),
	"lz4":    kgo.Lz4Compression(),
	"zstd":   kgo.ZstdCompression(),
}

func main() {
	brokers := kgo.SeedBrokers(strings.Split(os.Args[2], ",")...)
	if os.Args[1] == "produce" {
		produce(brokers, os.Args[3], os.Args[4])
	} else {
		count, err := strconv.Atoi(os.Args[5])
		check(err)
		consume(brokers, os.Args[3], os.Args[4], count)
	}
}

func produce(brokers kgo.Opt, topic, codec string) {
	options := []kgo.Opt{brokers}
	if codec != "default" {
		options = append(options, kgo.ProducerBatchCompression(codecs[codec]))
	}
	client, err := kgo.NewClient(options...)
	check(err)
	defer client.Close()
	input := bufio.NewScanner(os.Stdin)
	input.Buffer(nil, 1<<20)
	for input.Scan() {
		fields := strings.Split(input.Text(), "\t")
		timestamp, err := strconv.ParseInt(fields[0], 10, 64)
		check(err)
		record := &kgo.Record{Topic: topic, Timestamp: time.UnixMilli(timestamp), Key: bytes(fields[1]), Value: bytes(fields[2])}
		for i := 3; i < len(fields); i += 2 {
			record.Headers = append(record.Headers, kgo.RecordHeader{Key: fields[i], Value: bytes(fields[i+1])})
		}
		client.Produce(context.Background(), record, func(stored *kgo.Record, err error) {
			check(err)
			fmt.Printf("%d\t%d\n", stored.Partition, stored.Offset)
		})
	}
	check(input.Err())
	check(client.Flush(context.Background()))
}

func consume(brokers kgo.Opt, topic, group string, count int) {
	client, err := kgo.NewClient(brokers, kgo.ConsumeTopics(topic), kgo.ConsumerGroup(group))
	check(err)
	defer client.Close()
	for count > 0 {
		fetches := client.PollFetches(context.Background())
		// The client reports a lost group session here, then rejoins by itself.
		fetches.EachError(func(_ string, _ int32, err error) { log.Print(err) })
		for _, record := range fetches.Records() {
			fields := []string{text(record.Key), text(record.Value)}
			for _, header := range record.Headers {
				fields = append(fields, header.Key, text(header.Value))
			}
			fmt.Printf("%d\t%d\t%d\t%s\n", record.Partition, record.Offset, record.Timestamp.UnixMilli(), strings.Join(fields, "\t"))
			count--
		}
	}
	check(client.CommitUncommittedOffsets(context.Background()))
}

func bytes(field string) []byte {
	if field == "NULL" {
		return nil
	}
	return []byte(field)
}

func text(data []byte) string {
	if data == nil {
		return "NULL"
	}
	return string(data)
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
