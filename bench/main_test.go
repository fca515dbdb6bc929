package bench

import (
	"testing"

	"go.uber.org/goleak"
)

// fasthttp runs a goroutine that updates the Date header and never exits.
func TestMain(m *testing.M) {
	goleak.VerifyTestMain(m, goleak.IgnoreAnyFunction("github.com/valyala/fasthttp.updateServerDate.func1"))
}
