package layers

import (
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
)

// make release takes too long to run for every change, so this test catches a renamed file or a broken script.
func TestReleaseFiles(t *testing.T) {
	config, script := readRepoFile(t, "deploy/package/goreleaser.yaml"), readRepoFile(t, "deploy/package/release.sh")
	sources := regexp.MustCompile(`(?:src|install|remove): ([\w./-]+)`).FindAllStringSubmatch(config, -1)
	if len(sources) == 0 {
		t.Fatal("goreleaser.yaml names no files")
	}
	for _, match := range sources {
		if name := match[1]; !strings.HasPrefix(name, "bin/stage/") {
			readRepoFile(t, name)
		} else if !strings.Contains(script, name+"\n") {
			t.Errorf("goreleaser.yaml needs %s, which release.sh does not write", name)
		}
	}
	if !strings.Contains(readRepoFile(t, "deploy/starling.service"), "\nExecStart=/usr/local/bin/starling ") {
		t.Error("release.sh cannot adapt the unit to the Debian package: ExecStart must begin with /usr/local/bin/starling")
	}
}

func TestClientPackagesHaveTheCurrentVersion(t *testing.T) {
	release := regexp.MustCompile(`const Release = "(.+)"`).FindStringSubmatch(readRepoFile(t, "node/version.go"))[1]
	for name, prefix := range map[string]string{
		"clients/python/pyproject.toml":   `version = "`,
		"clients/typescript/package.json": `"version": "`,
		"clients/typescript/README.md":    "starling-kv-client-",
	} {
		if !strings.Contains(readRepoFile(t, name), prefix+release+".") {
			t.Errorf("%s has another version than the server: set it to %s.0", name, release)
		}
	}
}

func TestReleaseScriptSyntax(t *testing.T) {
	if _, err := exec.LookPath("bash"); err != nil {
		t.Skip("bash is missing")
	}
	for _, name := range []string{"release.sh", "postinst", "prerm", "postrm"} {
		path := filepath.Join(root, "deploy", "package", name)
		if out, err := exec.CommandContext(t.Context(), "bash", "-n", path).CombinedOutput(); err != nil {
			t.Errorf("%s: %v\n%s", name, err, out)
		}
	}
}

func readRepoFile(t *testing.T, name string) string {
	t.Helper()
	text, err := os.ReadFile(filepath.Join(root, name))
	if err != nil {
		t.Fatal(err)
	}
	return string(text)
}
