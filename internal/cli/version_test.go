package cli

import (
	"strings"
	"testing"

	"github.com/starling-kv/starling/node"
)

func TestVersion(t *testing.T) {
	for _, args := range [][]string{{"version"}, {"--version"}, {"serve", "--version"}} {
		if r := starling(t, "", args...); r.code != 0 || r.err != "" || !strings.HasPrefix(r.out, "starling "+node.Version()+", go") {
			t.Errorf("%q: %+v", args, r)
		}
	}
}
