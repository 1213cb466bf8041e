// The scenario of test_clients.py with Go's net/http.
package main

import (
	"bufio"
	"bytes"
	"fmt"
	"io"
	"net/http"
	"os"
	"strings"
)

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func send(method, url string, body []byte, header http.Header) io.ReadCloser {
	request := must(http.NewRequest(method, url, bytes.NewReader(body)))
	request.Header = header
	return must(http.DefaultClient.Do(request)).Body
}

func show(body io.ReadCloser) {
	defer body.Close()
	fmt.Println(string(must(io.ReadAll(body))))
}

func main() {
	url := os.Args[1]
	header := http.Header{"Sprawl-Key": {"auth0|123"}, "Sprawl-Header-tenant_id": {"7"}}
	show(send("POST", url, []byte("hello"), header))
	show(send("GET", url+"?key=auth0|123&wait=30s&from=time:2020-01-01T00:00:00+02:00", nil, nil))
	stream := send("GET", url, nil, http.Header{"Accept": {"text/event-stream"}})
	for lines := bufio.NewScanner(stream); lines.Scan(); {
		if strings.HasPrefix(lines.Text(), "data:") {
			fmt.Println(lines.Text())
			break
		}
	}
	stream.Close()
	upload := must(os.ReadFile(os.Args[2]))
	show(send("POST", url, upload, http.Header{"Content-Type": {"application/x-ndjson"}}))
}
