package shell

import "testing"

func TestCommand(t *testing.T) {
	for want, args := range map[string][]string{
		"copy a redis-0~one --all": {"a", "redis-0~one"},
		"copy --all -- a -b":       {"a", "-b"},
		"copy '~a' 'b c' --all":    {"~a", "b c"},
		`copy $'\033a' --all`:      {"\x1ba"},
	} {
		if got := Command("copy %s --all", args...); got != want {
			t.Errorf("got %s, want %s", got, want)
		}
	}
	if got := Flag("--into", "a") + " " + Flag("--bucket", "-b"); got != "--into a --bucket=-b" {
		t.Errorf("got %s", got)
	}
}
