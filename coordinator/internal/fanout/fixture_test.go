package fanout

import (
	"errors"
	"fmt"
	"testing"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

var errConnLost = errors.New("connection lost")

func member(i int) ring.Member {
	return ring.Member{
		ID: kv.NodeID(i + 1), Name: fmt.Sprintf("n%d", i+1), Address: fmt.Sprintf("n%d:7000", i+1), Weight: 100,
	}
}

func layoutOf(tb testing.TB, version uint64, prev *ring.Layout, members ...ring.Member) *ring.Layout {
	tb.Helper()
	l, err := ring.Compute(ring.ClusterID{7}, version, members, 16, prev)
	if err != nil {
		tb.Fatal(err)
	}
	return l
}

func viewOf(tb testing.TB, layouts ...*ring.Layout) ring.View {
	tb.Helper()
	var v ring.View
	for _, l := range layouts {
		var err error
		if v, err = v.With(l); err != nil {
			tb.Fatal(err)
		}
	}
	return v
}

var key = kv.Key{Bucket: "b", Name: "k"}
