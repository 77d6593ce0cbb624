package main

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"

	"github.com/hashicorp/consul/api"

	"lockkeeper/compat/consul/cluster"
)

// detachedWorkload compares Lockkeeper's own HTTP lock API with Consul's.
const detachedWorkload = "detached-64"

// sessionPerLock sends the fewest requests that hold a Consul lock in a new session. Destroying the
// session releases the lock.
func sessionPerLock(client *api.Client, key string) (step, error) {
	return func() error {
		entry := &api.SessionEntry{TTL: "60s", Behavior: api.SessionBehaviorDelete}
		session, _, err := client.Session().CreateNoChecks(entry, nil)
		if err != nil {
			return err
		}
		// A new key avoids the lock-delay of the previous session.
		isAcquired, _, err := client.KV().Acquire(&api.KVPair{Key: key + session, Session: session}, nil)
		if !isAcquired {
			return errors.Join(errors.New("cannot acquire "+key), err)
		}
		_, err = client.Session().Destroy(session, nil)
		return err
	}, nil
}

// detachedLock calls open, acquire and release.
func detachedLock(server *cluster.Server, key string) step {
	client := &http.Client{Transport: &http.Transport{}}
	post := func(route string, body []byte) ([]byte, error) {
		url := "http://" + server.NativeAddress() + "/api/v1/" + route
		response, err := client.Post(url, "application/json", bytes.NewReader(body))
		if err != nil {
			return nil, err
		}
		defer response.Body.Close()
		body, err = io.ReadAll(response.Body)
		if response.StatusCode != http.StatusOK {
			return nil, fmt.Errorf("%s: %s", route, body)
		}
		return body, err
	}
	return func() error {
		opened, err := post("open", nil)
		if err != nil {
			return err
		}
		var session struct{ Handle string }
		if err := json.Unmarshal(opened, &session); err != nil {
			return err
		}
		request := fmt.Appendf(nil, `{"handle":%q,"name":%q,"ttl_ms":60000}`, session.Handle, key)
		if _, err := post("acquire", request); err != nil {
			return err
		}
		_, err = post("release", opened)
		return err
	}
}
