package setting

import (
	"strings"
	"testing"
)

func TestCompareWithPrimary(t *testing.T) {
	primary := FindMostCommon([]Values{
		{"default-n": "1", "durability": "sync"},
		{"default-n": "3", "redis-mode": "standalone", "redis-buckets": ""},
		{"default-n": "3"},
	})
	for _, c := range []struct {
		own, flags string
		hidesData  bool
	}{
		{"default-n=3", "", false},
		{"max-value=5", "", false},
		{"default-n=2", "--default-n=3", false},
		{"durability=async", "--durability=sync", false},
		{"default-n=5", "--default-n=3", true},
		{"redis-mode=cluster", "--redis-mode=standalone", true},
		{"redis-mode=", "", false}, // a node of release 0.8
		{"redis-buckets=other", "--redis-buckets=", true},
	} {
		name, value, _ := strings.Cut(c.own, "=")
		if flags, hidesData := CompareWithPrimary(Values{name: value}, primary); flags != c.flags || hidesData != c.hidesData {
			t.Errorf("%+v: got %q, %v", c, flags, hidesData)
		}
	}
}
