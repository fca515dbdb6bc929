package bucket

import (
	"errors"
	"slices"
	"strings"
	"testing"

	"github.com/starling-kv/starling/kv"
)

// placeApart puts the bucket apart~one in partition 1, and all others in partition 0.
func placeApart(hash uint64) uint16 {
	if hash == (kv.Key{Bucket: "apart~one"}).Hash() {
		return 1
	}
	return 0
}

func zonedTable() Table {
	return newTable(map[string]Entry{
		"all":       {HasHomes: true, Properties: Properties{HomeZone: "east", N: 5}},
		"follower":  {HasHomes: true},
		"jobs~one":  {HasHomes: true, Properties: Properties{HomeZone: "west"}},
		"apart~one": {HasHomes: true, Properties: Properties{N: 2}},
		"plain":     {Properties: Properties{N: 1}},
	})
}

func TestResolveHomeZones(t *testing.T) {
	table := zonedTable().withEntry("concurrent", Entry{HasHomes: true, Properties: Properties{HomeZone: "west"}})
	want := []HomePreference{{"west", 3}, {"east", 2}, {"east", 3}}
	if got := table.ResolveHomeZones(3, len(want), placeApart); !slices.Equal(got, want) {
		t.Errorf("got %v, want %v", got, want)
	}
}

func TestCheckHomeZone(t *testing.T) {
	for _, tt := range []struct{ bucket, zone, refusal string }{
		{"all", "north", ""},
		{"follower", "east", ""},
		{"apart~one", "north", ""},
		{"jobs~one", "west", ""}, // the zone has lost its members, but the property does not change
		{"follower", "north", "with bucket all"},
		{"mail~one", "east", "with bucket jobs~one"},
		{"all", "East", "one of east, north"},
		{"plain", "east", "set home too"},
	} {
		c := Change{Properties: Properties{HomeZone: tt.zone}, Home: tt.bucket == "mail~one"}
		err := zonedTable().CheckHomeZone(tt.bucket, c, []string{"east", "north"}, placeApart)
		if errors.Is(err, ErrRefused) != (tt.refusal != "") || (err != nil && !strings.Contains(err.Error(), tt.refusal)) {
			t.Errorf("%+v: %v", tt, err)
		}
	}
}
