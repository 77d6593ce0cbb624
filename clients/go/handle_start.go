package lockkeeper

import (
	"crypto/rand"
	"encoding/hex"
	"net/http"
)

const (
	handleStartHeader = "Lockkeeper-Handle-Start"
	// handleRandomBytes is the size of a session ID and a secret.
	handleRandomBytes = 24
)

// learnHandleStart keeps the start of a handle from a definite response of the client's cluster.
func (t *transport) learnHandleStart(r *response) {
	isSecure := r.from.target.token != "" || r.from.target.tlsPath != ""
	if r.handleStart != "" && (isSecure || t.cluster.own.Load() == clusterOf(r.handleStart)) {
		t.handleStart.Store(new(r.handleStart))
	} else {
		t.handleStart.Store(nil)
	}
}

// createHandle returns a handle that its first request opens, which saves a commit. The result is
// empty unless the servers support that. During an outage, it is also empty, because a request that
// may commit later needs a release.
func (t *transport) createHandle() string {
	start := t.handleStart.Load()
	if start == nil || t.outage.Load() != nil {
		return ""
	}

	random := make([]byte, handleRandomBytes)
	rand.Read(random)
	return *start + hex.EncodeToString(random)
}

// rejectsOpening reports whether the request might succeed with a handle from `open`. The owner may
// make it too large, or the URL may now lead to another cluster.
func (r *response) rejectsOpening(handle string) bool {
	return r.status == http.StatusRequestEntityTooLarge ||
		r.status == http.StatusBadRequest && clusterOf(r.handleStart) != clusterOf(handle)
}
