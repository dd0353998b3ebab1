package release

import (
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
)

func TestTestAllContinuesAndResumes(t *testing.T) {
	script, err := filepath.Abs("../../.ci/test-all")
	if err != nil {
		t.Fatal(err)
	}
	t.Chdir(t.TempDir())
	t.Setenv("MAKEFLAGS", "")

	const setup = `git init -q && echo bin >.gitignore && mkdir bin
		printf 'bad good test-engine-latest:\n\techo $@ >>bin/ran\n\ttest -e bin/$@\n' >Makefile
		git add . && git -c user.name=test -c user.email=test@example.com -c commit.gpgsign=false commit -qm test`
	for _, step := range []struct {
		before, ran string
		passes      bool
	}{
		{setup + "; touch bin/good", "bad good test-engine-latest", false},
		{"touch bin/bad", "bad test-engine-latest", true},
		{"touch new-source", "bad good test-engine-latest", true},
	} {
		command := step.before + `; rm -f bin/ran; "$0" bad good test-engine-latest`
		out, err := exec.Command("sh", "-c", command, script).CombinedOutput()
		ran, _ := os.ReadFile("bin/ran")
		if strings.Join(strings.Fields(string(ran)), " ") != step.ran || (err == nil) != step.passes {
			t.Fatalf("ran %q, want %q: %v\n%s", ran, step.ran, err, out)
		}
	}
}
