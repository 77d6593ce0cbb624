// Package testkit has the assertions and the plain HTTP client that the test packages share.
package testkit

import (
	"reflect"
	"strings"
	"testing"
	"time"
)

// Promptly limits the wait for an event that no timer delays. It is shorter than every blocking
// query that the event should end, so a lost wakeup fails the test.
const Promptly = 4 * time.Second

// Equal stops the test unless got and want are deeply equal.
func Equal[V any](t testing.TB, got, want V) {
	t.Helper()
	if !reflect.DeepEqual(got, want) {
		t.Fatalf("got %+v, want %+v", got, want)
	}
}

// Above stops the test unless an index is greater than an earlier one.
func Above(t testing.TB, index, earlier uint64) {
	t.Helper()
	if index <= earlier {
		t.Fatalf("got index %d, want more than %d", index, earlier)
	}
}

// Contains stops the test unless text contains part.
func Contains(t testing.TB, text, part string) {
	t.Helper()
	if !strings.Contains(text, part) {
		t.Fatalf("got %.500q, want it to contain %q", text, part)
	}
}

// Outcome holds the results of a client call.
type Outcome[V any] struct {
	value V
	Err   error
}

// Value wraps a call that returns a value and an error.
func Value[V any](value V, err error) Outcome[V] { return Outcome[V]{value, err} }

// Result wraps a call that also returns metadata.
func Result[V, M any](value V, _ M, err error) Outcome[V] { return Outcome[V]{value, err} }

// Must returns the value, or stops the test if the call failed.
func (o Outcome[V]) Must(t testing.TB) V {
	t.Helper()
	Equal(t, o.Err, nil)
	return o.value
}

// Fails stops the test unless the call failed with an error that contains part.
func (o Outcome[V]) Fails(t testing.TB, part string) {
	t.Helper()
	if o.Err == nil {
		t.Fatalf("got %+v, want an error that contains %q", o.value, part)
	}
	Contains(t, o.Err.Error(), part)
}

// Eventually polls a condition, and stops the test if it is still false after timeout.
func Eventually(t testing.TB, timeout time.Duration, condition func() bool) {
	t.Helper()
	for deadline := time.Now().Add(timeout); !condition(); time.Sleep(20 * time.Millisecond) {
		if time.Now().After(deadline) {
			t.Fatalf("the condition is still false after %v", timeout)
		}
	}
}

// Background runs a function in a goroutine, and returns a channel for its result.
func Background[V any](function func() V) <-chan V {
	result := make(chan V, 1)
	go func() { result <- function() }()
	return result
}

// Receive waits until a channel has a value or is closed, and stops the test after timeout.
func Receive[V any](t testing.TB, channel <-chan V, timeout time.Duration) (value V) {
	t.Helper()
	select {
	case value = <-channel:
	case <-time.After(timeout):
		t.Fatalf("still blocked after %v", timeout)
	}
	return value
}

// StaysBlocked stops the test if a channel has a value or is closed within period.
func StaysBlocked[V any](t testing.TB, channel <-chan V, period time.Duration) {
	t.Helper()
	select {
	case value := <-channel:
		t.Fatalf("got %+v, want nothing for %v", value, period)
	case <-time.After(period):
	}
}
