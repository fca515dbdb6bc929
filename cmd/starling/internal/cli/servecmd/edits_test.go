package servecmd

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/alecthomas/kong"
	"go.uber.org/zap"
	"go.uber.org/zap/zaptest/observer"

	"github.com/starling-kv/starling/internal/setting"
)

func TestEverySettingDeclaresItsScope(t *testing.T) {
	var line struct {
		Serve ServeCmd `cmd:""`
	}
	visible := 0
	for _, f := range kong.Must(&line, FlagDefaults()).Model.Children[0].Flags {
		if f.Hidden {
			continue
		}
		if visible++; setting.Find(f.Name).Scope == "" {
			t.Errorf("--%s has no scope: declare it in internal/setting", f.Name)
		}
	}
	if visible != len(setting.All) {
		t.Errorf("serve has %d settings, but %d are declared", visible, len(setting.All))
	}
}

func TestIgnoredEditsAreLogged(t *testing.T) {
	path := filepath.Join(t.TempDir(), "node.toml")
	write := func(text string) {
		if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	var line struct {
		Serve ServeCmd `cmd:""`
	}
	write("seeds = ['a:1']\njoin = 'auto'\nlog-level = 'warn'\n")
	if _, err := kong.Must(&line, FlagDefaults(), kong.PostBuild(PrepareFlags)).Parse(
		[]string{CommandName, "--config", path, "--join=manual"}); err != nil {
		t.Fatal(err)
	}
	core, logged := observer.New(zap.WarnLevel)
	line.Serve.file.warnOfOverrides(zap.New(core))
	for _, text := range []string{"seeds = ['a:1']\ndefault-n = 5\nzone = 'east'\n", "zones = 1\n"} {
		write(text)
		line.Serve.file.warnOfEdits(zap.New(core), "n1")
	}
	want := []string{"ignoring join in", "default-n: make the same", "cluster set n1 --zone", "join: a flag", "log-level: restart", "invalid"}
	if logged.Len() != len(want) {
		t.Fatalf("got %v, want %q", logged.All(), want)
	}
	for i, entry := range logged.All() {
		if !strings.Contains(entry.Message, want[i]) {
			t.Errorf("got %q, want %q", entry.Message, want[i])
		}
	}
}
