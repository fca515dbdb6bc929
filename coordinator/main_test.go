package coordinator

import (
	"flag"
	"strconv"
	"testing"

	"go.uber.org/goleak"

	"github.com/starling-kv/starling/internal/base/invariant"
	"github.com/starling-kv/starling/internal/dev/trials"
)

// TestMain checks for leaked goroutines, and raises the number of random cases for rapid, because each takes
// only a millisecond or two in virtual time. Flags on the command line take precedence.
func TestMain(m *testing.M) {
	if err := flag.Set("rapid.checks", strconv.FormatUint(trials.Of(1000), 10)); err != nil {
		panic(err)
	}
	invariant.EnableForTests()
	goleak.VerifyTestMain(m)
}
