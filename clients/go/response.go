package lockkeeper

import (
	"cmp"
	"context"
	"crypto/tls"
	"encoding/json"
	"errors"
	"net/http"
	"strings"
	"time"
)

// responseBody has the fields of all routes' responses.
type responseBody struct {
	Handle      string
	Cluster     string
	Completed   *responseBody
	Holder      *holderBody
	Token       uint64
	ValidMs     int64 `json:"valid_ms"`
	WasHeld     *bool `json:"was_held"`
	Run         *bool
	MustResolve bool `json:"must_resolve"`
	Interrupted []uint64
	ScheduledAt time.Time `json:"scheduled_at"`
	HasResult   bool      `json:"has_result"`
	Result      json.RawMessage
	Warnings    []string
	Outcome     string
	Position    *int
	Error       struct{ Code, Message string }
	Results     []struct {
		Status int
		Body   responseBody
	}
}

// response is the outcome of one attempt of a request.
type response struct {
	responseBody
	from   *server
	status int
	sentAt time.Time
	err    error
	// handleStart is the value of [handleStartHeader].
	handleStart string
	// failed means that the server gave no definite answer, so the request should be repeated.
	failed bool
	// misconfigured means that the failure suggests a wrong URL rather than an outage.
	misconfigured bool
	timedOut      bool
	// repeated means that an earlier attempt may have taken effect.
	repeated bool
}

func (r *response) deadline() time.Time {
	return r.sentAt.Add(time.Duration(r.ValidMs) * time.Millisecond)
}

func (r *response) isReplay() bool { return r.Run != nil && !*r.Run && !r.MustResolve }

func (r *response) endsHandle() bool {
	isRefusal := r.status == http.StatusConflict || r.status == http.StatusTooManyRequests
	return r.isReplay() || isRefusal && !r.failed && r.Position == nil
}

// answers guards against another service's 200, which must not count as a grant or a replay.
func (b *responseBody) answers(route string) bool {
	switch route {
	case "open":
		return b.Handle != ""
	case "once/open":
		return b.Handle != "" || b.Completed != nil && b.Completed.Run != nil && !*b.Completed.Run
	case "observe":
		return b.Cluster != ""
	case "release":
		return b.WasHeld != nil
	case "once/begin":
		return b.Run != nil
	case "once/end":
		return b.Outcome != ""
	case "batch":
		return b.Results != nil
	}
	return b.ValidMs > 0
}

// classify interprets an HTTP response, or one result of a batch.
func (r *response) classify(route string) {
	s, status, body := r.from, r.status, &r.responseBody
	code, message := Code(body.Error.Code), body.Error.Message
	switch {
	case status == 200 && body.answers(route):
	case status == 404, status == 405:
		r.err = errorf(ErrUnsupported, "%s does not serve Lockkeeper's HTTP API (HTTP %d for %s); "+
			"check the URL", s.address, status, route)
	case status >= 500 && status != 501, status == 408, status == 429 && code == "":
		if !errors.Is(&Error{Code: code}, ErrUnavailable) {
			code = ErrUnavailable
		}
		r.failed = true
		r.err = errorf(code, "%s is unavailable (HTTP %d): %s",
			s.address, status, cmp.Or(message, http.StatusText(status)))
	case status >= 400 && code != "":
		err := errorf(code, "%s", message)
		err.Interrupted = body.Interrupted
		r.err = err
	case status >= 400:
		r.err = errorf(cmp.Or(statusCodes[status], ErrProtocol),
			"%s rejected the request: HTTP %d %s", s.address, status, http.StatusText(status))
	default:
		r.failed, r.misconfigured = true, true
		r.err = errorf(ErrProtocol, "%s sent an invalid response (HTTP %d)", s.address, status)
	}
}

// statusCodes translates rejections that have no JSON body, such as those of a proxy.
var statusCodes = map[int]Code{401: ErrDenied, 403: ErrDenied, 413: "LK-LIMIT", 501: ErrUnsupported}

// unreachable interprets a failure to get a response. It does not wrap the error, because callers
// would mistake an attempt's timeout for that of their own context.
func (s *server) unreachable(err error) *response {
	r := &response{from: s, failed: true, timedOut: errors.Is(err, context.DeadlineExceeded)}
	r.misconfigured = errors.As(err, new(*tls.CertificateVerificationError))
	if r.timedOut {
		err = errors.New("no response in time")
	} else if errors.As(err, new(tls.RecordHeaderError)) {
		r.misconfigured, err = true, errors.New("the server does not use TLS")
	} else if strings.Contains(err.Error(), "malformed HTTP") {
		// Package http has no type for this error.
		r.misconfigured, err = true, errors.New("the response is not HTTP; check the port and TLS")
	}
	r.err = errorf(ErrUnreachable, "cannot reach %s: %v", s.address, err)
	return r
}
