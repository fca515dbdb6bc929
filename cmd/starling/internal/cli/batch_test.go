package cli

import (
	"strings"
	"testing"
	"time"

	"github.com/starling-kv/starling/client/clienttest"
	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
)

func TestBatchAndListColumns(t *testing.T) {
	t.Parallel()
	cluster := clienttest.New(t)
	const puts = `{"requests": [{"put": "b/a", "value": "milk", "if_none_match": "*"}, {"put": "b/c", "value": "\n", "overwrite": true}]}`
	for _, step := range []struct {
		command, input, want string
		code                 int
	}{
		{"batch --atomic", puts, "", base.ExitUsage},
		{"batch", "\ufeff" + puts, "204  b/a\n204  b/c\n", 0},
		{"batch", `{"requests": [{"get": "b/a"}, {"get": "b/none"}]}`, "200  b/a  \"milk\"\n404  b/none\n", base.ExitFailure},
		{"batch", `{"requests": [{"delete": "b/a", "overwrite": true, "if_match": ""}]}`, "", base.ExitUsage},
		{"list b --reverse --values", "", "c\t\"\\n\"\na\t\"milk\"\n", 0},
		{"list b --start a --end c --long", "", "a\tvalue\t4\t-\n", 0},
	} {
		env := &base.Env{Stdin: strings.NewReader(step.input), Now: time.Now}
		got := starlingIn(t.Context(), env, strings.Fields(step.command+" --endpoint="+cluster.URL)...)
		if got.code != step.code || got.out != step.want {
			t.Errorf("%s: %+v, want %q and code %d", step.command, got, step.want, step.code)
		}
	}
}
