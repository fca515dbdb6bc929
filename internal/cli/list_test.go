package cli

import (
	"encoding/json"
	"strings"
	"testing"

	"github.com/starling-kv/starling/client/clienttest"
)

func TestList(t *testing.T) {
	t.Setenv("STARLING_ENDPOINT", clienttest.New(t).URL)
	for _, key := range []string{"b", "a b", "\x00", "ab", "c", "5%", "%FF", "\xff"} {
		if r := starling(t, "", "put", "--", "carts/"+key, "v"); r.code != 0 {
			t.Fatalf("%+v", r)
		}
	}
	starling(t, "", "put", "carts/b", "--blind", "w")
	for args, want := range map[string]string{
		"":                    "%00\n%25FF\n5%\na b\nab\nb\nc\n%FF\n",
		"--prefix=a":          "a b\nab\n",
		"--after=ab":          "b\nc\n%FF\n",
		"--siblings":          "b\n",
		"--limit=2":           "%00\n%25FF\n",
		"--limit=2 --after=b": "c\n%FF\n",
	} {
		if r := starling(t, "", append([]string{"list", "carts"}, strings.Fields(args)...)...); r != (result{out: want}) {
			t.Errorf("%s: %+v", args, r)
		}
	}
	var all ListResult
	r := starling(t, "", "list", "carts", "-o", "json")
	if err := json.Unmarshal([]byte(r.out), &all); err != nil || len(all.Keys) != 8 || all.Keys[0] != "\x00" {
		t.Errorf("%v: %+v", err, r)
	}
	if r := starling(t, "", "list", "nothing", "-o", "json"); r != (result{out: `{"bucket":"nothing","keys":[]}` + "\n"}) {
		t.Errorf("of nothing: %+v", r)
	}
	for _, args := range []string{"carts/a", "ca%rts", "carts --limit=-1"} {
		if r := starling(t, "", append([]string{"list"}, strings.Fields(args)...)...); r.code != ExitUsage {
			t.Errorf("%s: %+v", args, r)
		}
	}
}
