package checks

import (
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	. "lockkeeper/compat/consul/testkit"
)

// exit is the result of a consul command.
type exit struct {
	code   int
	output string
}

func (e exit) expect(f fixture, code int, part string) exit {
	f.Helper()
	if part = f.expand(part); e.code != code || !strings.Contains(e.output, part) {
		f.Fatalf("got exit code %d and %q, want %d and %q", e.code, e.output, code, part)
	}
	return e
}

// startConsul starts the consul command. It is killed when the test ends.
func (f fixture) startConsul(input io.Reader, arguments ...string) <-chan exit {
	command := exec.CommandContext(f.Context(), os.Getenv("CONSUL_BIN"))
	for _, argument := range arguments {
		command.Args = append(command.Args, f.expand(argument))
	}
	command.Env = append(os.Environ(), "CONSUL_HTTP_ADDR="+server.Address)
	command.Stdin = input
	return Background(func() exit {
		output, err := command.CombinedOutput()
		if command.ProcessState == nil {
			return exit{-1, err.Error()}
		}
		return exit{command.ProcessState.ExitCode(), string(output)}
	})
}

const commandTimeout = 30 * time.Second

func (f fixture) consul(input string, arguments ...string) exit {
	f.Helper()
	return Receive(f, f.startConsul(strings.NewReader(input), arguments...), commandTimeout)
}

// holdWithConsul runs `consul lock` on the prefix "s". It returns once the child is running.
// The child exits when the returned file is closed, and prints "terminated" on SIGTERM.
func (f fixture) holdWithConsul(options ...string) (*os.File, <-chan exit) {
	f.Helper()
	reader, writer, err := os.Pipe()
	Equal(f, err, nil)
	f.Cleanup(func() { _, _ = reader.Close(), writer.Close() })
	marker := filepath.Join(f.TempDir(), "started")
	const script = `trap 'echo terminated; exit' TERM; : > "$0"; read -r _; true`
	arguments := append([]string{"lock", "-pass-stdin", "-shell=false"}, options...)
	result := f.startConsul(reader, append(arguments, "$P/s", "sh", "-c", script, marker)...)
	Eventually(f, commandTimeout, func() bool { return Value(os.Stat(marker)).Err == nil })
	return writer, result
}

func TestConsulCommand(t *testing.T) {
	// The key "a" has the value "one" and the index $I. The session $A holds the key "held".
	for _, c := range []struct {
		name, arguments string
		code            int
		output          string
	}{
		{"kv get", "kv get $P/a", 0, "one"},
		{"kv get of a missing key", "kv get $P/b", 1, "No key exists at"},
		{"kv get -detailed", "kv get -detailed $P/held", 0, "$A"},
		{"kv get -keys", "kv get -keys $P/", 0, "$P/a\n$P/held"},
		{"kv get -recurse", "kv get -recurse $P/", 0, "$P/a:one"},
		{"kv put -cas", "kv put -cas -modify-index=$I $P/a two", 0, "Success!"},
		{"kv put -cas when stale", "kv put -cas -modify-index=1 $P/a two", 1, "Did not write"},
		{"kv put -acquire", "kv put -acquire -session=$B $P/a", 0, "Lock acquired"},
		{"kv put -acquire when held", "kv put -acquire -session=$B $P/held", 1, "Did not acquire"},
		{"kv put -release", "kv put -release -session=$A $P/held", 0, "Lock released"},
		{"members", "members", 0, "alive"},
		{"lock with a shell", "lock $P/s echo held=$CONSUL_LOCK_HELD", 0, "held=true"},
		{"lock without a shell", "lock -shell=false $P/s echo $HOME", 0, "$HOME"},
		{"lock -child-exit-code", "lock -child-exit-code $P/s exit 7", 2, "exit status 7"},
		{"lock -pass-stdin", "lock -pass-stdin $P/s cat", 0, "input"},
	} {
		run(t, c.name, func(f fixture) {
			f.put("a", "one")
			index := fmt.Sprint(f.get("a").ModifyIndex)
			names := strings.NewReplacer("$A", f.hold("held"), "$B", f.session(), "$I", index)
			f.consul("input", strings.Fields(names.Replace(c.arguments))...).
				expect(f, c.code, names.Replace(c.output))
			Equal(f, f.keys(), []string{"a", "held"})
		})
	}
	run(t, "kv put and delete", func(f fixture) {
		f.consul("input", "kv", "put", "-flags=42", "$P/a λ", "-").expect(f, 0, "$P/a λ")
		f.expectEntry("a λ", entry{value: "input", flags: 42})
		f.consul("", "kv", "delete", "$P/a λ").expect(f, 0, "Success!")
		Equal(f, f.keys(), nil)
	})
	run(t, "kv export and import", func(f fixture) {
		f.http("PUT kv/$P/a?flags=42", "one").Expect(f, 200, "true")
		exported := f.consul("", "kv", "export", "$P/").expect(f, 0, "$P/a").output
		f.consul("", "kv", "delete", "-recurse", "$P/").expect(f, 0, "Success!")
		Equal(f, f.keys(), nil)
		f.consul(exported, "kv", "import", "-").expect(f, 0, "Imported")
		f.expectEntry("a", entry{value: "one", flags: 42})
	})
}

func TestConsulLock(t *testing.T) {
	t.Parallel()
	runParallel(t, "excludes other commands", func(f fixture) {
		input, holder := f.holdWithConsul()
		Contains(f, f.info(f.get("s/.lock").Session).Name, "Consul lock for")
		waiter := f.startConsul(nil, "lock", "$P/s", "echo second")
		f.consul("", "lock", "-try=1s", "$P/s", "true").expect(f, 1, "timeout")
		StaysBlocked(f, waiter, 200*time.Millisecond)
		Equal(f, input.Close(), nil)
		Receive(f, holder, commandTimeout).expect(f, 0, "")
		Receive(f, waiter, commandTimeout).expect(f, 0, "second")
	})
	runParallel(t, "terminates the child when the session ends", func(f fixture) {
		_, holder := f.holdWithConsul()
		f.destroy(f.get("s/.lock").Session)
		Contains(f, Receive(f, holder, commandTimeout).output, "terminated")
	})
	runParallel(t, "admits two holders with -n=2", func(f fixture) {
		firstInput, first := f.holdWithConsul("-n=2")
		secondInput, second := f.holdWithConsul("-n=2")
		Equal(f, len(f.semaphoreHolders()), 2)
		f.consul("", "lock", "-n=2", "-try=500ms", "$P/s", "true").expect(f, 1, "timeout")
		Equal(f, firstInput.Close(), nil)
		Receive(f, first, commandTimeout).expect(f, 0, "")
		Equal(f, secondInput.Close(), nil)
		Receive(f, second, commandTimeout).expect(f, 0, "")
	})
}
