package vclock

import (
	"flag"
	"os"
	"strconv"
	"testing"

	"github.com/starling-kv/starling/internal/dev/trials"
)

// TestMain raises the default number and length of property test runs, because steps are cheap in this
// package. Command-line flags still override the defaults.
func TestMain(m *testing.M) {
	checks := strconv.FormatUint(trials.Of(2000), 10)
	for name, value := range map[string]string{"rapid.checks": checks, "rapid.steps": "60"} {
		if err := flag.Set(name, value); err != nil {
			panic(err)
		}
	}
	flag.Parse()
	os.Exit(m.Run())
}
