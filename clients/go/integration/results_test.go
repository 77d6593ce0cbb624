package integration

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"iter"
	"maps"
	"slices"
	"strings"
	"testing"

	lk "lockkeeper"
)

// refusesType checks that a job with value's type neither runs nor affects its key.
func refusesType[T any](t *testing.T, client *lk.Client, value T, remedy string) {
	t.Helper()
	key := rand.Text()
	_, err := lk.Once(ctx, client, key, func(context.Context, *lk.Lease) (T, error) {
		t.Errorf("the work ran for %T", value)
		return value, nil
	})
	if !errors.Is(err, lk.ErrUsage) || !strings.Contains(err.Error(), remedy) {
		t.Errorf("%T: got %v, want ErrUsage with %q", value, err, remedy)
		return
	}
	equal(t, once(t, client, key, 1), 1)
}

func TestLazyResultDoesNotCompleteAJob(t *testing.T) {
	_, client := start(t, longTTL)
	const remedy = "collect its values"
	items, pairs, channel := slices.Values([]int{1}), maps.All(map[int]int{}), make(<-chan int)
	refusesType(t, client, items, remedy)
	refusesType(t, client, pairs, remedy)
	refusesType(t, client, channel, remedy)
	nested := []struct{ Rows iter.Seq[int] }{{items}}
	for i, value := range []any{items, pairs, channel, nested, map[string]any{"rows": items}} {
		is(t, errOf(lk.Once(ctx, client, fmt.Sprint(i), returns(value, nil))), lk.ErrUsage)
		is(t, errOf(lk.Once(ctx, client, fmt.Sprint(i), returns(1, nil))), lk.ErrInterrupted)
	}
}
