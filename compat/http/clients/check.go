// Uses the client of OpenAPI Generator's "go", whose default module path is a placeholder.
package main

import (
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"os"

	lk "github.com/GIT_USER_ID/GIT_REPO_ID"
)

const ttl = 60_000

var (
	ctx     = context.Background()
	servers = lk.ServerConfigurations{{URL: os.Getenv("API")}}
	client  = lk.NewAPIClient(&lk.Configuration{Servers: servers})
	api     = client.LocksAndJobsAPI
)

func must[T any](value T, response *http.Response, err error) T {
	if err != nil {
		panic(fmt.Sprint(err, response))
	}
	return value
}

func assert(condition bool) {
	if !condition {
		panic("assertion failed")
	}
}

func open() string {
	return must(api.Open(ctx).Open(*lk.NewOpen()).Execute()).Handle
}

func lock(mode *lk.Mode, permits *lk.Permits, kind string) {
	handle := *lk.NewHandle(open())
	request := lk.NewAcquire(handle.Handle, "go", ttl)
	request.Mode = mode
	request.Permits.Set(permits)
	token := must(api.Acquire(ctx).Acquire(*request).Execute()).Token
	assert(token > 1<<32 && must(api.Renew(ctx).Handle(handle).Execute()).Token == token)
	batch := lk.Batch{Calls: []lk.BatchCall{{Route: "renew", Body: handle}}}
	assert(must(api.Batch(ctx).Batch(batch).Execute()).Results[0].Status == 200)
	assert(must(client.DefaultAPI.GetLock(ctx).Name("go").Execute()).Holders[0].Mode.Kind == kind)
	assert(must(api.Release(ctx).Release(*lk.NewRelease(handle.Handle)).Execute()).WasHeld)
}

func begin(handle string, input any) (*lk.JobState, *http.Response, error) {
	request := lk.NewBeginJob(handle, "go/job", ttl)
	request.Input = input
	return api.OnceBegin(ctx).BeginJob(*request).Execute()
}

func job() {
	handle, input := open(), map[string]int{"cents": 1999}
	job := must(begin(handle, input))
	assert(job.Run && !job.HasResult)
	end := lk.NewEndJob(handle, "go/job", lk.COMPLETED, job.Token)
	end.Result = "receipt"
	must(api.OnceEnd(ctx).EndJob(*end).Execute())
	for _, input := range []any{input, nil} {
		replay := must(begin(open(), input))
		assert(!replay.Run && replay.HasResult && replay.Result == "receipt")
	}
	_, _, err := begin(open(), "other")
	assert(err.(*lk.GenericOpenAPIError).Model().(lk.Rejection).Error.Code == "LK-OTHER-INPUT")
}

func main() {
	lock(nil, nil, "exclusive")
	lock(lk.SHARED.Ptr(), nil, "shared")
	lock(nil, &lk.Permits{Take: 1, Of: 2}, "permits")
	job()
	assert(len(must(client.DefaultAPI.GetCluster(ctx).Execute()).Members) == 1)
	assert(json.Unmarshal([]byte(`{"was_held": true, "added_later": 1}`), &lk.Released{}) == nil)
	fmt.Println("done")
}
