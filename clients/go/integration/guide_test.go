package integration

import (
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"lockkeeper/internal/process"
)

// guideBlocks returns the guide's code blocks in one language.
func guideBlocks(language string) (blocks []string) {
	guide := string(must(os.ReadFile("../../../docs/guides/go.md")))
	fence := regexp.MustCompile("(?s)```" + language + "\n(.*?)```")
	for _, match := range fence.FindAllStringSubmatch(guide, -1) {
		blocks = append(blocks, match[1])
	}
	return blocks
}

func run(t *testing.T, directory, program string, args ...string) string {
	t.Helper()
	command := exec.Command(program, args...)
	command.Dir = directory
	command.Env = append(command.Environ(), "GOPROXY=off", "GOWORK=off")
	return process.Output(t, command)
}

func TestGuideExamplesCompileAndItsTestPasses(t *testing.T) {
	t.Parallel()
	app, blocks := t.TempDir(), guideBlocks("go")
	stubs := string(must(os.ReadFile("testdata/guide_stubs.go")))
	write(t, app, "main.go", blocks[0])
	write(t, app, "guide_test.go", stubs+strings.Join(blocks[1:], "\n"))
	run(t, app, "go", "mod", "init", "app")
	run(t, app, "go", "mod", "edit", "-require=lockkeeper@v0.0.0",
		"-replace=lockkeeper="+must(filepath.Abs("..")))
	equal(t, strings.Contains(run(t, app, "go", "test", "-race", "-v"), "--- PASS"), true)
}
