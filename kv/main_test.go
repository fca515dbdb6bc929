package kv

import (
	"flag"
	"os"
	"strconv"
	"testing"

	"github.com/starling-kv/starling/internal/base/invariant"
	"github.com/starling-kv/starling/internal/dev/trials"
)

// TestMain raises the default number and length of property test runs, because steps are cheap in this
// package. Command-line flags still override the defaults.
func TestMain(m *testing.M) {
	checks := strconv.FormatUint(trials.Of(1000), 10)
	for name, value := range map[string]string{"rapid.checks": checks, "rapid.steps": "60"} {
		if err := flag.Set(name, value); err != nil {
			panic(err)
		}
	}
	invariant.EnableForTests()
	os.Exit(m.Run())
}
