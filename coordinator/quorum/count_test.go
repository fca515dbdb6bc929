package quorum

import (
	"testing"

	"github.com/starling-kv/starling/kv"
)

func TestCount(t *testing.T) {
	for _, tt := range []struct {
		text string
		of   []int // number of replies that the count requires for n = 1, 2, 3, 4, 5, 16
	}{
		{"one", []int{1, 1, 1, 1, 1, 1}},
		{"quorum", []int{1, 2, 2, 3, 3, 9}},
		{"all", []int{1, 2, 3, 4, 5, 16}},
		{"each_quorum", []int{1, 2, 2, 3, 3, 9}},
		{"local_quorum", []int{1, 2, 2, 3, 3, 9}},
		{"1", []int{1, 1, 1, 1, 1, 1}},
		{"3", []int{3, 3, 3, 3, 3, 3}},
		{"16", []int{16, 16, 16, 16, 16, 16}},
	} {
		c, err := ParseCount(tt.text)
		if err != nil {
			t.Fatal(err)
		}
		for i, n := range []int{1, 2, 3, 4, 5, 16} {
			if got := c.Of(n); got != tt.of[i] {
				t.Errorf("%s of %d: %d, want %d", tt.text, n, got, tt.of[i])
			}
		}
		if again, err := ParseCount(c.String()); err != nil || again != c {
			t.Errorf("%s prints as %s, which parses as %v, %v", tt.text, c, again, err)
		}
	}
	if (Count{}).Of(5) != 3 || (Count{}).String() != "quorum" {
		t.Error("the zero Count does not behave as a quorum")
	}
	for _, text := range []string{"", "0", "-1", "17", "two", "1.5", "ALL", " 1", "99999999999999999999"} {
		if c, err := ParseCount(text); err == nil {
			t.Errorf("%q parses as %v, want an error", text, c)
		}
	}
}

// A quorum is the smallest majority, so any two quorums of n replicas overlap.
func TestQuorumsOverlap(t *testing.T) {
	for n := 1; n <= kv.MaxN; n++ {
		if q := Quorum.Of(n); 2*q <= n || 2*(q-1) > n {
			t.Errorf("a quorum of %d is %d", n, q)
		}
	}
}
