package resptest

import (
	"strconv"
	"strings"
	"testing"

	"github.com/starling-kv/starling/internal/redis/command"
)

// Handlers process their arguments in parts. Here the last item repeats the first one, in a later part.
func TestRepeatedItemInAnotherPart(t *testing.T) {
	skipIfShort(t)
	const items = command.ArgsPerPart + 1
	list := func(pattern string) string {
		var text strings.Builder
		for i := range items {
			text.WriteString(" " + strings.Replace(pattern, "%", strconv.Itoa(i), 1))
		}
		return text.String()
	}
	count := strconv.Itoa(items)
	c, key := connect(t), t.Name()
	for _, s := range [][2]string{
		{"SADD KEY" + list("m%") + " m0", count},
		{"SMISMEMBER KEY" + list("m%") + " x m0", "[" + strings.Repeat("1 ", items) + "0 1]"},
		{"SREM KEY" + list("m%") + " m0", count},
		{"HSET KEY" + list("f% v") + " f0 last", count},
		{"HGET KEY f0", `"last"`},
		{"HDEL KEY" + list("f%"), count},
		{"ZADD KEY GT CH" + list("5 m%") + " 7 m0 3 m1", strconv.Itoa(items + 1)},
		{"ZADD KEY" + list("9 m%") + " x m0", "ERR value is not a valid float"},
		{"ZMSCORE KEY m0 m1", `["7" "5"]`},
	} {
		if got := c.do(strings.Fields(strings.Replace(s[0], "KEY", key, 1))...); got != s[1] {
			t.Errorf("%.30s: got %.100s, want %.100s", s[0], got, s[1])
		}
	}
}
