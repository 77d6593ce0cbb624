package lockkeeper

import (
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"
)

func TestValidURLsListTheirServers(t *testing.T) {
	file := filepath.Join(t.TempDir(), "url")
	text := "\ufeff# production\r\n\r\nexport LOCKKEEPER_URL='lockkeeper://a:1'\r\n"
	if err := os.WriteFile(file, []byte(text), 0o600); err != nil {
		t.Fatal(err)
	}
	for url, want := range map[string]string{
		"lockkeeper://a": "a:2379",
		" lockkeeper://a:1,[::1],[fe80::1%eth0]:2/\n":  "a:1 [::1]:2379 [fe80::1%eth0]:2",
		"lockkeeper://a?discover=false&tls=/me@ca.pem": "a:2379",
		"file:" + file: "a:1",
	} {
		if got, err := parseURL(url); err != nil || strings.Join(got.addresses, " ") != want {
			t.Errorf("%q: got %v, %v", url, got.addresses, err)
		}
	}
}

func TestInvalidURLsAreRejectedWithoutTheirSecrets(t *testing.T) {
	for url, want := range map[string]string{
		"a:1":                       "no scheme",
		"etcd://me:SECRET@a":        "does not support etcd://",
		"embedded:":                 "does not support embedded:",
		"unix:/a.sock":              "does not support unix:",
		"file:/missing/lk1_SECRET":  "cannot open",
		"file:/proc/0/fd/9":         "the file's contents",
		"lockkeeper://a,":           "host:port",
		"lockkeeper://@a":           "host:port",
		"lockkeeper://a:65536":      "65535",
		"lockkeeper://a?SECRET":     "only options",
		"lockkeeper://a?tls=":       "only options",
		"lockkeeper://lk1_SECRET":   "followed by @",
		"lockkeeper://lk1_SECRET@a": "52 characters",

		"lockkeeper://lk1_" + strings.Repeat("SECRET", 8) + "@a": "checksum",
	} {
		_, err := new(config).load(url)
		if !errors.Is(err, ErrConfig) || !strings.Contains(err.Error(), want) ||
			strings.Contains(err.Error(), "SECRET") {
			t.Errorf("%q: got %v, want %q", url, err, want)
		}
	}
}
