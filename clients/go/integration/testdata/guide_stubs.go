// The imports and the application's declarations that the guide's examples omit.
package main

import (
	"context"
	"errors"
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
