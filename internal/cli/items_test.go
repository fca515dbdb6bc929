package cli

import (
	"strconv"
	"strings"
	"testing"

	"github.com/starling-kv/starling/client/clienttest"
)

// TestFieldNames: the first equals sign of a line ends the name of the field.
func TestFieldNames(t *testing.T) {
	for name, want := range map[string]string{"a b": "a b", "a=b": "a%3Db", "a%3Db": "a%253Db"} {
		if got := printableFieldName(name); got != want {
			t.Errorf("%q is printed as %q, want %q", name, got, want)
		}
	}
}

// What a person types about counters, sets, hashes and sorted sets, and what they see.
func TestItems(t *testing.T) {
	t.Setenv("STARLING_ENDPOINT", clienttest.New(t).URL)
	var log strings.Builder
	for _, args := range []string{
		"counter get site/visits", "counter add site/visits", "counter add site/visits 5 -o json", "counter add site/visits -- -0.5",
		"counter add site/visits -2 --n 3", "set get carts/ann", "zset set games/top ann=nan", "zset list games/top --from -5 --to -1",
		"counter set site/visits 7", "get site/visits", "counter add site/visits much", "counter delete site/visits",
		"set add carts/ann milk tea egg a\xff", "set remove carts/ann egg -o json", "set list carts/ann", "set list carts/ann -o json",
		"set list carts/ann --after=milk --limit=1", "set count carts/ann", "delete carts/ann", "get carts/ann", "hash count carts/ann -o json",
		"set list carts/ann --limit=-1", "set delete carts/ann", "set list carts/ann",
		"hash set users/7 name=Ann mail=ann@example.com", "hash add users/7 logins", "hash add users/7 name", "hash list users/7",
		"hash list users/7 -o json", "hash get users/7 name", "hash get users/7 name -o json", "hash get users/7 phone",
		"hash set a/b c=d=e", "hash list a/b",
		"hash remove users/7 mail phone", "hash set users/7 name", "hash delete users/7",
		"zset set games/top ann=12.5 bob=3 cid=7", "zset add games/top bob 1.5", "zset list games/top", "zset list games/top --highest --limit=1",
		"zset list games/top --from=5 --to=10", "zset list games/top --by=name --after=ann -o json", "zset list games/top --by=name --highest",
		"zset list games/top --after=ann", "zset set games/top ann=much", "zset remove games/top ann",
		"expire games/top", "expire games/top 0", "expire games/top soon", "expire games/top never", "expire games/none 30m",
		"put locks/job n1 --exclusive", "put locks/job n2 --exclusive",
		"delete games/top --items", "zset delete games/top",
	} {
		r := starling(t, "", strings.Fields(args)...)
		log.WriteString(strings.ToValidUTF8("$ starling "+args, "?") + "\n" + r.out)
		if log.WriteString(r.err); r.code != 0 {
			log.WriteString("exit " + strconv.Itoa(r.code) + "\n")
		}
	}
	checkGolden(t, "items", log.String())
	starling(t, "", "counter", "add", "site/visits")
	if r := starling(t, "", "expire", "site/visits", "30m"); !strings.HasPrefix(r.out, "site/visits ends at 20") {
		t.Errorf("%+v", r)
	}
}
