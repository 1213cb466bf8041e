// The client of bench.sqs. It writes requests without an SDK, which would cost more CPU than a server.
package main

import (
	"bufio"
	"bytes"
	"encoding/json"
	"flag"
	"fmt"
	"io"
	"log"
	"net"
	"net/http"
	"os"
	"strings"
	"sync"
	"sync/atomic"
	"time"
)

const (
	connectionsCount = 32
	queueURL         = `"QueueUrl":"http://localhost/000000000000/bench"`
	// SDKs send headers of about this size.
	signature = "Authorization: AWS4-HMAC-SHA256 Credential=sprawl/20270101/us-east-1/sqs/aws4_request, " +
		"SignedHeaders=content-type;host;x-amz-date;x-amz-target, " +
		"Signature=0000000000000000000000000000000000000000000000000000000000000000\r\nX-Amz-Date: 20270101T000000Z\r\n"
)

var (
	api      = flag.String("api", "sqs", "sqs or http")
	sqsPort  = flag.Int("sqs-port", 0, "the port that creates the queue")
	port     = flag.Int("port", 0, "the port of the measured requests")
	batch    = flag.Int("batch", 1, "messages per request")
	messages = flag.Int("messages", 30000, "messages per cycle")
	warmup   = flag.Duration("warmup", 0, "time before the measurement")
	duration = flag.Duration("duration", 0, "measured time; the last cycle is completed")
	payload  = strings.Repeat("x", 256)
)

type connection struct {
	net.Conn
	reader *bufio.Reader
	// The receipt handles or ack ids of the messages that it has received.
	handles []string
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func dial(port int) *connection {
	socket, err := net.Dial("tcp", fmt.Sprintf("127.0.0.1:%d", port))
	check(err)
	return &connection{Conn: socket, reader: bufio.NewReaderSize(socket, 16<<10)}
}

func (c *connection) post(path, headers, body string) []byte {
	_, err := fmt.Fprintf(c, "POST %s HTTP/1.1\r\nHost: localhost\r\n%sContent-Length: %d\r\n\r\n%s", path, headers, len(body), body)
	check(err)
	response, err := http.ReadResponse(c.reader, nil)
	check(err)
	data, err := io.ReadAll(response.Body)
	check(err)
	if response.StatusCode != http.StatusOK || bytes.Contains(data, []byte("SenderFault")) {
		log.Fatalf("status %d: %s", response.StatusCode, data)
	}
	return data
}

func (c *connection) action(name, fields string) []byte {
	headers := signature + "Content-Type: application/x-amz-json-1.0\r\nX-Amz-Target: AmazonSQS." + name + "\r\n"
	return c.post("/", headers, "{"+fields+"}")
}

func (c *connection) consume(verb, body string) []byte {
	return c.post("/v1/subscriptions/bench:"+verb, "Content-Type: application/json\r\n", body)
}

// entries returns the fields of a batch in which each entry has one value.
func entries(field string, values []string) string {
	var text strings.Builder
	text.WriteString(queueURL + `,"Entries":[`)
	for at, value := range values {
		if at > 0 {
			text.WriteByte(',')
		}
		fmt.Fprintf(&text, `{"Id":"%d","%s":"%s"}`, at, field, value)
	}
	return text.String() + "]"
}

// sender returns a function that sends one batch.
func sender() func(*connection) {
	if *api == "http" {
		item := `{"payload":"` + payload + `"}`
		body := `{"messages":[` + strings.Repeat(item+",", *batch-1) + item + "]}"
		return func(c *connection) {
			c.post("/v1/topics/bench/messages", "Content-Type: application/vnd.sprawl.messages+json\r\n", body)
		}
	}
	name, fields := "SendMessage", queueURL+`,"MessageBody":"`+payload+`"`
	if *batch > 1 {
		name, fields = "SendMessageBatch", entries("MessageBody", strings.Fields(strings.Repeat(payload+" ", *batch)))
	}
	return func(c *connection) { c.action(name, fields) }
}

// receive keeps the handles of one batch, and returns their number.
func (c *connection) receive() int {
	var data []byte
	field := `"ReceiptHandle":"`
	if *api == "http" {
		data, field = c.consume("pull", fmt.Sprintf(`{"max":%d,"lease_s":600}`, *batch)), `"ack_id":"`
	} else {
		data = c.action("ReceiveMessage", fmt.Sprintf(`%s,"MaxNumberOfMessages":%d,"VisibilityTimeout":600`, queueURL, *batch))
	}
	parts := bytes.Split(data, []byte(field))[1:]
	for _, part := range parts {
		c.handles = append(c.handles, string(part[:bytes.IndexByte(part, '"')]))
	}
	return len(parts)
}

func (c *connection) deleteAll() {
	for len(c.handles) > 0 {
		handles := c.handles[:min(*batch, len(c.handles))]
		c.handles = c.handles[len(handles):]
		switch {
		case *api == "http":
			c.consume("ack", `{"ack_ids":["`+strings.Join(handles, `","`)+`"]}`)
		case *batch == 1:
			c.action("DeleteMessage", queueURL+`,"ReceiptHandle":"`+handles[0]+`"`)
		default:
			c.action("DeleteMessageBatch", entries("ReceiptHandle", handles))
		}
	}
}

// timed runs work on all connections at once, and returns the seconds until the last has finished.
func timed(connections []*connection, work func(*connection)) float64 {
	var group sync.WaitGroup
	began := time.Now()
	for _, c := range connections {
		group.Go(func() { work(c) })
	}
	group.Wait()
	return time.Since(began).Seconds()
}

// cycle adds the duration of each phase to seconds.
func cycle(connections []*connection, seconds map[string]float64) {
	var sent, received atomic.Int64
	count, send := int64(*messages), sender()
	seconds["send"] += timed(connections, func(c *connection) {
		for sent.Add(int64(*batch)) <= count {
			send(c)
		}
	})
	deadline := time.Now().Add(5 * time.Minute)
	seconds["receive"] += timed(connections, func(c *connection) {
		for received.Load() < count && time.Now().Before(deadline) {
			received.Add(int64(c.receive()))
		}
	})
	seconds["delete"] += timed(connections, (*connection).deleteAll)
	if received.Load() != count {
		log.Fatalf("received %d of %d messages", received.Load(), count)
	}
}

func main() {
	flag.Parse()
	*messages -= *messages % *batch
	dial(*sqsPort).action("CreateQueue", `"QueueName":"bench"`)
	connections := make([]*connection, connectionsCount)
	for at := range connections {
		connections[at] = dial(*port)
	}
	for began := time.Now(); time.Since(began) < *warmup; {
		cycle(connections, map[string]float64{})
	}
	seconds, count := map[string]float64{}, 0.0
	for began := time.Now(); count == 0 || time.Since(began) < *duration; count += float64(*messages) {
		cycle(connections, seconds)
	}
	left := dial(*sqsPort).action("GetQueueAttributes", queueURL+`,"AttributeNames":["ApproximateNumberOfMessagesNotVisible"]`)
	if !bytes.Contains(left, []byte(`"0"`)) {
		log.Fatalf("messages were not deleted: %s", left)
	}
	rates := map[string]float64{"value": count / (seconds["send"] + seconds["receive"] + seconds["delete"])}
	for phase, spent := range seconds {
		rates[phase] = count / spent
	}
	check(json.NewEncoder(os.Stdout).Encode(rates))
}
