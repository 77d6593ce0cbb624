// The imports and the application's declarations that the guide's examples omit.
package main

import (
	"context"
	"encoding/json"
	"errors"
	"net/http"
	"net/http/httptest"
	"testing"
	"time"

	"lockkeeper"
	"lockkeeper/lockkeepertest"
)

type Order struct{ ID string }

var (
	save         func(context.Context, Order, uint64) error
	rebuildIndex func(context.Context, uint64) error
	dispatch     func(context.Context, uint64) error
	fence        func(context.Context, Order, uint64) error
	chargeCard   func(context.Context, Order, uint64) (Receipt, error)
	findPayment  func(context.Context, Order) (Receipt, bool, error)
	assignTrucks func(context.Context, time.Time) (int, error)
)

var (
	moveStock func(context.Context, uint64, uint64) error
	route     func(string)
)

func TestJobOfTheHandlerSurvivesADisconnection(t *testing.T) {
	handler := payments(lockkeepertest.Start(t).NewClient())
	request, disconnect := context.WithCancel(context.Background())
	charges := 0
	chargeCard = func(ctx context.Context, _ Order, _ uint64) (Receipt, error) {
		charges++
		disconnect()
		return Receipt{}, ctx.Err()
	}
	for _, ctx := range []context.Context{request, context.Background()} {
		w, r := httptest.NewRecorder(), httptest.NewRequest("POST", "/", nil).WithContext(ctx)
		r.SetPathValue("id", "57")
		if handler(w, r); w.Code != http.StatusOK || charges != 1 {
			t.Fatal(w.Code, charges)
		}
	}
}
