package integration

import (
	"bytes"
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
)

const handleStartHeader = "Lockkeeper-Handle-Start"

// exchange is a request at the proxy. The client receives its status and reply.
type exchange struct {
	route, upstream string
	body, reply     []byte
	status          int
	handleStart     []string
	// abandoned is closed when the client disconnects.
	abandoned <-chan struct{}
}

// forward keeps the upstream connection open even if the client disconnects.
func (e *exchange) forward() {
	response, err := http.Post(e.upstream+e.route, "application/json", bytes.NewReader(e.body))
	if err == nil {
		defer response.Body.Close()
		e.status, e.handleStart = response.StatusCode, response.Header[handleStartHeader]
		e.reply, _ = io.ReadAll(response.Body)
	}
}

func (e *exchange) fail() {
	e.status, e.reply, e.handleStart = 502, []byte("<h1>Bad Gateway</h1>"), nil
}

func address(url string) string { return strings.TrimPrefix(url, "lockkeeper://") }

// proxy returns the URL of a proxy that passes each request to handle.
func proxy(t *testing.T, url string, handle func(*exchange)) string {
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		e := &exchange{upstream: "http://" + address(url) + "/api/v1/"}
		e.route, e.abandoned = strings.TrimPrefix(r.URL.Path, "/api/v1/"), r.Context().Done()
		e.body, _ = io.ReadAll(r.Body)
		e.fail()
		handle(e)
		w.Header()[handleStartHeader] = e.handleStart
		w.WriteHeader(e.status)
		w.Write(e.reply)
	}))
	t.Cleanup(server.Close)
	return "lockkeeper://" + server.Listener.Addr().String()
}
