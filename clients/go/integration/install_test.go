//go:build full && unix

package integration

import (
	"os"
	"regexp"
	"strings"
	"testing"

	"lockkeeper/lockkeepertest"
)

// runQuickStart installs the client with the guide's commands, and runs its first example twice.
func runQuickStart(t *testing.T, app, installation string) {
	t.Setenv("LOCKKEEPER_URL", lockkeepertest.Start(t).URL)
	write(t, app, "main.go", guideBlocks("go")[0])
	run(t, app, "go", "mod", "init", "app")
	run(t, app, "sh", "-ec", installation)
	run(t, app, "go", "mod", "tidy")
	token := regexp.MustCompile(`token \d+`)
	first := token.ReplaceAllString(guideBlocks("text")[0], "token")
	for _, want := range []string{first, strings.Replace(first, "charging order-57\n", "", 1)} {
		equal(t, token.ReplaceAllString(run(t, app, "go", "run", "."), "token"), want)
	}
}

func TestQuickStartRunsFromAPackage(t *testing.T) {
	app := t.TempDir()
	run(t, app, must(os.Getwd())+"/../package.sh", "lockkeeper-go.tar.gz")
	runQuickStart(t, app, guideBlocks("sh")[0])
}

func TestQuickStartRunsFromAGitURL(t *testing.T) {
	host := t.TempDir()
	t.Setenv("GIT_CONFIG_GLOBAL", write(t, host, "config", `[user]
		name = test
		email = test@git.example
		[url "file://`+host+`/"]
		insteadOf = https://git.example/tools/`))
	t.Setenv("GIT_ALLOW_PROTOCOL", "file:https")
	t.Setenv("GOMODCACHE", t.TempDir())
	t.Setenv("GOFLAGS", "-modcacherw")
	run(t, host, "sh", "-ec", `git init -q -b main lockkeeper.git && cd lockkeeper.git
		mkdir clients && cp -R "$0/.." clients/go
		git add . && git commit -q -m import`, must(os.Getwd()))
	runQuickStart(t, t.TempDir(), guideBlocks("sh")[1])
}
