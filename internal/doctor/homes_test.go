package doctor

import (
	"slices"
	"testing"

	"github.com/starling-kv/starling/node/api/schema"
)

func TestListNonLinearizable(t *testing.T) {
	s := State{Repairs: map[string]schema.RepairState{
		"n1": {Homeless: map[string]string{"redis-0": "", "redis-1": ""}},
		"n2": {Homeless: map[string]string{"redis-0": "", "redis-1": "w=1: no"}},
		"n3": {},
	}}
	want := []string{
		"redis-0 has no homes, and several clients may get the same number: starling bucket set redis-0 --home ends that, for good. " +
			"No member can go back to release 0.2 afterwards",
		"redis-1 has no homes, and several clients may get the same number: w=1: no",
	}
	if got := Homeless(s); !slices.Equal(got, want) {
		t.Errorf("%q, want %q", got, want)
	}
}
