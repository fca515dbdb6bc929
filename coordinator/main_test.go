package coordinator

import (
	"flag"
	"testing"

	"go.uber.org/goleak"
)

// TestMain checks for leaked goroutines, and raises the number of random cases for rapid, because each takes
// only a millisecond or two in virtual time. Flags on the command line take precedence.
func TestMain(m *testing.M) {
	if err := flag.Set("rapid.checks", "1000"); err != nil {
		panic(err)
	}
	flag.Parse()
	goleak.VerifyTestMain(m)
}
