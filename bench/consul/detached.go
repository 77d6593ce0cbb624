package main

// These generators hold each lock in a new session.

import (
	"bytes"
	"encoding/json"
	"fmt"
	"io"
	"net/http"

	"github.com/hashicorp/consul/api"

	"lockkeeper/bench/driver"
)

// consulSessions sends the fewest requests that do so on Consul. Destroying the session releases
// the lock.
func consulSessions(options driver.Options) {
	options.Run(func(worker int) driver.Worker {
		client := connect(options.Endpoint(worker))
		acquire := func(name string) (func() error, error) {
			entry := &api.SessionEntry{TTL: "60s", Behavior: api.SessionBehaviorDelete}
			session, _, err := client.Session().CreateNoChecks(entry, nil)
			if err != nil {
				return nil, err
			}
			release := func() error {
				_, err := client.Session().Destroy(session, nil)
				return err
			}
			// A new key avoids the lock-delay of the previous session.
			return release, write(client.KV().Acquire, &api.KVPair{Key: name + session, Session: session})
		}
		return driver.Worker{Acquire: acquire, Close: func() error { return nil }}
	})
}

// lockkeeperSessions calls open, acquire and release.
func lockkeeperSessions(options driver.Options) {
	options.Run(func(worker int) driver.Worker {
		client := &http.Client{Transport: &http.Transport{}}
		base := "http://" + options.Endpoint(worker) + "/api/v1/"
		acquire := func(name string) (func() error, error) {
			opened, err := post(client, base+"open", nil)
			if err != nil {
				return nil, err
			}
			var session struct{ Handle string }
			if err := json.Unmarshal(opened, &session); err != nil {
				return nil, err
			}
			request := fmt.Appendf(nil, `{"handle":%q,"name":%q,"ttl_ms":60000}`, session.Handle, name)
			_, err = post(client, base+"acquire", request)
			return func() error {
				_, err := post(client, base+"release", opened)
				return err
			}, err
		}
		return driver.Worker{Acquire: acquire, Close: func() error { return nil }}
	})
}

func post(client *http.Client, url string, body []byte) ([]byte, error) {
	response, err := client.Post(url, "application/json", bytes.NewReader(body))
	if err != nil {
		return nil, err
	}
	defer response.Body.Close()
	body, err = io.ReadAll(response.Body)
	if response.StatusCode != http.StatusOK {
		return nil, fmt.Errorf("%s: %s", url, body)
	}
	return body, err
}
