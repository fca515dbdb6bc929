package servecmd

import (
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"testing"

	"github.com/alecthomas/kong"

	"github.com/starling-kv/starling/internal/release"
	"github.com/starling-kv/starling/internal/setting"
)

func TestNewSettingsAreReportedWithTheirSources(t *testing.T) {
	declared := setting.All
	t.Cleanup(func() { setting.All = declared })
	setting.All = slices.Clone(declared)
	for i, d := range declared {
		if d.Name == "redis-sentinel" || d.Name == "trace-export-rate" || d.Name == "standby" {
			setting.All[i].Since = release.Current
		}
	}
	path := filepath.Join(t.TempDir(), "node.toml")
	t.Setenv("STARLING_REDIS_SENTINEL", ":26379")
	var line struct {
		Serve ServeCmd `cmd:""`
	}
	const overrides = "{redis-sentinel variable } {trace-export-rate flag }"
	for i, step := range []struct{ text, want string }{
		{"trace-export-rate = 5\n", "[" + overrides + " {trace-export-rate file }] false"},
		{"standby = ''\n", "[" + overrides + " {standby file }] false"},
		{"timeout = 'soon'\n", "[" + overrides + "] true"},
		{"durability = 'some'\n", "[" + overrides + "] true"},
		{"timeout = '1s'\ndurability = 'async'\nbootstrap = true\njoin = 'overridden'\n", "[" + overrides + "] false"},
		{"zones = 1\n", "[" + overrides + "] true"},
	} {
		err := os.WriteFile(path, []byte(step.text), 0o600)
		if err == nil && i == 0 { // the later steps edit the file of a running node
			_, err = kong.Must(&line, FlagDefaults(), kong.PostBuild(BindVariables)).Parse(
				[]string{CommandName, "--config", path, "--trace-export-rate=100", "--join=manual"})
		}
		if err != nil {
			t.Fatal(err)
		}
		report := line.Serve.reportNewSettings()
		if got := fmt.Sprint(report.Settings, report.IsConfigInvalid); got != step.want {
			t.Errorf("with %q: got %s, want %s", step.text, got, step.want)
		}
	}
}
