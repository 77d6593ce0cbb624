// Package process runs child processes for tests.
package process

import (
	"bytes"
	"cmp"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"
)

// reaper kills a process when its own input closes. Cleanup functions do not run if the test binary
// times out or is killed.
const reaper = `trap '' HUP INT TERM; read -r line; kill -KILL "$1"`

// Process is a child that is killed at the end of its test.
type Process struct {
	*exec.Cmd
	// Exited is closed when the process has exited.
	Exited chan struct{}
	log    string
}

// Lockkeeper returns a command of the lockkeeper binary that ignores the LOCKKEEPER_ variables.
func Lockkeeper(args ...string) *exec.Cmd {
	command := exec.Command(cmp.Or(os.Getenv("LOCKKEEPER_BIN"), "lockkeeper"), args...)
	command.Env = slices.DeleteFunc(os.Environ(), func(variable string) bool {
		return strings.HasPrefix(variable, "LOCKKEEPER_")
	})
	return command
}

// Output runs a command that must succeed, and returns its standard output.
func Output(t testing.TB, command *exec.Cmd) string {
	t.Helper()
	var stderr bytes.Buffer
	command.Stderr = &stderr
	output, err := command.Output()
	if err != nil {
		t.Fatalf("%v: %v\n%s%s", command, err, output, &stderr)
	}
	return string(output)
}

// Start starts a command, and collects its output.
func Start(t testing.TB, command *exec.Cmd) *Process {
	t.Helper()
	p := &Process{command, make(chan struct{}), filepath.Join(t.TempDir(), "log")}
	log, err := os.Create(p.log)
	if err != nil {
		t.Fatal(err)
	}
	defer log.Close()
	command.Stdout, command.Stderr = log, log
	if err := command.Start(); err != nil {
		t.Fatalf("cannot start %v: %v", command, err)
	}
	guard := exec.Command("sh", "-c", reaper, "sh", strconv.Itoa(command.Process.Pid))
	_, err = guard.StdinPipe()
	isGuarded := err == nil && guard.Start() == nil
	go func() {
		defer close(p.Exited)
		command.Wait()
		if isGuarded {
			guard.Process.Kill()
			guard.Wait()
		}
	}()
	t.Cleanup(p.Kill)
	return p
}

// Kill kills the process, and waits for its exit.
func (p *Process) Kill() {
	p.Process.Kill()
	<-p.Exited
}

// Await waits until the output matches a regular expression, and returns the match.
func (p *Process) Await(t testing.TB, pattern string) string {
	t.Helper()
	expected, limit := regexp.MustCompile(pattern), time.After(time.Minute)
	for {
		isLast := true
		select {
		case <-p.Exited:
		case <-limit:
		case <-time.After(5 * time.Millisecond):
			isLast = false
		}
		output, _ := os.ReadFile(p.log)
		if match := expected.Find(output); match != nil {
			return string(match)
		} else if isLast {
			t.Fatalf("%v did not print %s:\n%s", p.Cmd, pattern, output)
		}
	}
}
