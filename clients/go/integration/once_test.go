package integration

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"math"
	"runtime"
	"strings"
	"testing"
	"time"

	lk "lockkeeper"
)

func TestJobRunsOncePerKeyAndInput(t *testing.T) {
	_, client := start(t, longTTL)
	equal(t, once(t, client, "a", 1, lk.Input(7), lk.Keep(time.Hour)), 1)
	equal(t, once(t, client, "a", 2, lk.Input(7.0)), 1)
	is(t, errOf(lk.Once(ctx, client, "a", returns(3, nil), lk.Input(nil))), lk.ErrOtherInput)
	is(t, errOf(lk.Once(ctx, client, "a", returns("", nil), lk.Input(7))), lk.ErrNoResult)
	is(t, errOf(lk.Once(ctx, client, "b", returns(1, nil), lk.Input(errWork))), lk.ErrBadRequest)
	is(t, errOf(lk.Once(ctx, client, "b", returns(1, nil), lk.Every(60))), lk.ErrBadRequest)
	equal(t, once(t, client, "b", 1, lk.Every(time.Hour)), 1)

	largest := strings.Repeat("<", 56<<10-2)
	err := errOf(lk.Once(ctx, client, "c", returns(1, nil), lk.Input(largest+"<")))
	is(t, err, lk.ErrBadRequest)
	equal(t, strings.Contains(err.Error(), "hash of the input"), true)
	equal(t, once(t, client, "c", 1, lk.Input(largest)), 1)
}

func TestJobCompletesWhetherOrNotItsResultIsStored(t *testing.T) {
	_, client := start(t, longTTL)
	largest := strings.Repeat("<", 32<<10-2)
	for i, value := range []any{nil, largest, largest + "<", math.Inf(1)} {
		var want error
		if i >= 2 {
			want = lk.ErrNoResult
		}
		result, err := lk.Once(ctx, client, fmt.Sprint(i), returns(value, nil))
		is(t, err, want)
		equal(t, result, value)
		is(t, errOf(lk.Once(ctx, client, fmt.Sprint(i), returns(value, errWork))), want)
	}
	for _, number := range []json.Number{"1234567890123456789", "123456789012345678901234567890"} {
		is(t, errOf(lk.Once(ctx, client, string(number), returns(number, nil))), nil)
		equal(t, must(lk.Once(ctx, client, string(number), returns[any](nil, nil))), any(number))
	}
}

func TestFailedJobNeedsAResolution(t *testing.T) {
	_, client := start(t, longTTL)
	call := func(key string, options ...lk.JobOption) error {
		return errOf(lk.Once(ctx, client, key, returns(0, errWork), options...))
	}
	for _, key := range []string{"done", "undone", "again"} {
		equal(t, call(key), errWork)
	}
	is(t, call("done", resolves("", true, nil)), lk.ErrUsage)
	equal[error](t, call("done", resolves(0, false, lk.ErrLost)), lk.ErrLost)
	var failure *lk.Error
	equal(t, errors.As(call("done"), &failure), true)
	equal(t, failure.Code, lk.ErrInterrupted)
	equal(t, len(failure.Interrupted), 1)
	equal(t, once(t, client, "done", 1, resolves(2, true, nil)), 2)
	equal(t, once(t, client, "undone", 1, resolves(2, false, nil)), 1)
	equal(t, once(t, client, "again", 1, lk.RepeatInterrupted()), 1)
}

func TestUndoneAppliesOnlyToItsOwnJob(t *testing.T) {
	_, client := start(t, longTTL)
	equal(t, errOf(lk.Once(ctx, client, "inner", returns(0, lk.Undone(errWork)))), errWork)
	_, err := lk.Once(ctx, client, "outer", func(ctx context.Context, _ *lk.Lease) (int, error) {
		return lk.Once(ctx, client, "inner", returns(0, fmt.Errorf("%w", lk.Undone(errWork))))
	})
	is(t, err, errWork)
	equal(t, once(t, client, "inner", 1), 1)
	is(t, errOf(lk.Once(ctx, client, "outer", returns(1, nil))), lk.ErrInterrupted)
}

func TestScheduledJobReceivesItsTime(t *testing.T) {
	_, client := start(t, longTTL)
	due := time.Now().UTC().Add(-time.Hour).Truncate(time.Minute)
	schedule := lk.Schedule(fmt.Sprintf("%d %d * * *", due.Minute(), due.Hour()), "UTC")
	_, err := lk.Once(ctx, client, "a", func(_ context.Context, lease *lk.Lease) (int, error) {
		equal(t, lease.ScheduledAt().Unix(), due.Unix())
		return 1, nil
	}, schedule, lk.StartDelay(2*time.Hour))
	is(t, err, nil)
	equal(t, once(t, client, "a", 2, schedule), 1)
}

func TestLateCallNearerToTheNextTimeIsRefused(t *testing.T) {
	_, client := start(t, longTTL)
	for _, call := range []struct {
		late, delay time.Duration
		isRefused   bool
	}{
		{late: 11}, {late: 13, isRefused: true}, {late: 23, delay: 22, isRefused: true},
		{late: 23, delay: 23},
	} {
		due := time.Now().UTC().Add(-call.late * time.Hour)
		schedule := lk.Schedule(fmt.Sprintf("%d %d * * *", due.Minute(), due.Hour()), "UTC")
		key, delay := fmt.Sprint(int(call.late), "/", int(call.delay)), call.delay*time.Hour

		// The first call would run, and the second would replay.
		for range 2 {
			_, err := lk.Once(ctx, client, key, returns(1, nil), schedule, lk.StartDelay(delay))
			if call.isRefused {
				is(t, err, lk.ErrLateCall)
				equal(t, strings.Contains(err.Error(), "once retry"), true)
			} else {
				is(t, err, nil)
			}
			equal(t, once(t, client, key, 1, schedule, lk.StartDelay(23*time.Hour)), 1)
		}
	}
}

func TestPausedJobRunsNothing(t *testing.T) {
	server, client := start(t, longTTL)
	server.Run("once", "set-schedule", "a", "--schedule", "* * * * *", "--tz", "UTC")
	server.Run("once", "pause", "a", "--until", time.Now().Add(time.Hour).Format(time.RFC3339))

	_, err := lk.Once(ctx, client, "a", returns(1, errWork), lk.Schedule("* * * * *", "UTC"))
	is(t, err, lk.ErrPaused)
	is(t, must(client.TryLock(ctx, "a")).Release(), nil)
}

func TestSelfRepairIsStored(t *testing.T) {
	server, client := start(t, longTTL)
	monthly, delay := lk.Schedule("0 3 L * *", "UTC"), lk.StartDelay(31*24*time.Hour)
	equal(t, once(t, client, "a", 1, monthly, delay, lk.SelfRepairing()), 1)
	equal(t, strings.Contains(server.Run("once", "show", "a"), "self-repairing"), true)
}

func TestPanicAndGoexitReleaseTheLockAndInterruptTheJob(t *testing.T) {
	_, client := start(t, longTTL)
	exits := map[error]func(){errWork: func() { panic(errWork) }, nil: runtime.Goexit}
	for want, exit := range exits {
		key := fmt.Sprint(want != nil)
		work := func(context.Context, *lk.Lease) error { exit(); return nil }
		job := func(context.Context, *lk.Lease) (int, error) { exit(); return 0, nil }
		find := func(context.Context, *lk.Lease) (int, bool, error) { exit(); return 0, true, nil }
		for _, call := range []func(){
			func() { client.WithLock(ctx, key, work) },
			func() { client.KeepRunning(ctx, key, work) },
			func() { lk.Once(ctx, client, key, job) },
			func() { lk.Once(ctx, client, key, job, lk.OnInterrupted(find)) },
		} {
			equal(t, receive(t, async(func() (err error) {
				defer func() { err, _ = recover().(error) }()
				call()
				return nil
			})), want)
			is(t, lock(t, client, key).Release(), nil)
		}
		is(t, errOf(lk.Once(ctx, client, key, returns(1, nil))), lk.ErrInterrupted)
	}
}
