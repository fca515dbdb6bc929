package vclock

import (
	"flag"
	"os"
	"testing"
)

// TestMain raises the default number and length of property test runs, because steps are cheap in this
// package. Command-line flags still override the defaults.
func TestMain(m *testing.M) {
	for name, value := range map[string]string{"rapid.checks": "2000", "rapid.steps": "60"} {
		if err := flag.Set(name, value); err != nil {
			panic(err)
		}
	}
	flag.Parse()
	os.Exit(m.Run())
}
