package testkit

import (
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"strconv"
	"strings"
	"testing"
	"time"

	"lockkeeper/compat/consul/cluster"
)

var client = &http.Client{
	Timeout:       time.Minute,
	CheckRedirect: func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse },
}

// Response is the result of Send. After a transport error, Status is 0 and Body is the error.
type Response struct {
	Request string
	Status  int
	Header  http.Header
	Body    string
}

// Send sends a request such as "GET kv/a?raw", in which the path is relative to /v1/. It neither
// cleans the path nor follows redirects.
func Send(server *cluster.Server, request, body string) Response {
	failure := func(err error) Response { return Response{Request: request, Body: err.Error()} }
	method, path, _ := strings.Cut(request, " ")
	url := "http://" + server.Address + "/v1/" + path
	prepared, err := http.NewRequest(method, url, strings.NewReader(body))
	if err != nil {
		return failure(err)
	}
	response, err := client.Do(prepared)
	if err != nil {
		return failure(err)
	}
	defer response.Body.Close()
	content, err := io.ReadAll(response.Body)
	if err != nil {
		return failure(err)
	}
	return Response{request, response.StatusCode, response.Header, string(content)}
}

// Block starts a blocking query for changes after index, and checks that it blocks.
func Block(t testing.TB, server *cluster.Server, request string, index uint64) <-chan Response {
	t.Helper()
	separator := "?"
	if strings.Contains(request, "?") {
		separator = "&"
	}
	request += fmt.Sprint(separator, "wait=50s&index=", index)
	pending := Background(func() Response { return Send(server, request, "") })
	StaysBlocked(t, pending, 200*time.Millisecond)
	return pending
}

func (r Response) String() string {
	return fmt.Sprintf("%s: %d %.500q", r.Request, r.Status, r.Body)
}

// Expect stops the test unless the response has the status, and its body contains part.
func (r Response) Expect(t testing.TB, status int, part string) Response {
	t.Helper()
	if r.Status != status || !strings.Contains(r.Body, part) {
		t.Fatalf("%v, want %d %q", r, status, part)
	}
	return r
}

// Index returns the X-Consul-Index header.
func (r Response) Index(t testing.TB) uint64 {
	t.Helper()
	return Value(strconv.ParseUint(r.Header.Get("X-Consul-Index"), 10, 64)).Must(t)
}

// Decode parses the JSON body of a response with status 200.
func Decode[V any](t testing.TB, r Response) (value V) {
	t.Helper()
	Equal(t, json.Unmarshal([]byte(r.Expect(t, 200, "").Body), &value), nil)
	return value
}
