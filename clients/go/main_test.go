package lockkeeper_test

import (
	"os"
	"testing"

	"lockkeeper/lockkeepertest"
)

// lifetime lets a server outlive the tests, because examples have no testing.T.
type lifetime struct {
	testing.TB
	cleanups []func()
}

func (l *lifetime) Helper()                           {}
func (l *lifetime) Failed() bool                      { return false }
func (l *lifetime) Cleanup(cleanup func())            { l.cleanups = append(l.cleanups, cleanup) }
func (l *lifetime) Fatal(args ...any)                 { panic(args) }
func (l *lifetime) Fatalf(format string, args ...any) { panic(append(args, format)) }

func (l *lifetime) TempDir() string {
	directory, err := os.MkdirTemp("", "lockkeeper-")
	if err != nil {
		panic(err)
	}
	l.Cleanup(func() { os.RemoveAll(directory) })
	return directory
}

func TestMain(m *testing.M) {
	l := &lifetime{}
	server := lockkeepertest.Start(l)
	os.Setenv("LOCKKEEPER_URL", server.URL)
	client = server.NewClient()
	m.Run()
	for i := range l.cleanups {
		l.cleanups[len(l.cleanups)-1-i]()
	}
}
