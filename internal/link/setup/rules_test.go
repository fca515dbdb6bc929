package setup

import (
	"testing"

	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/ring"
)

func TestUnsuitableBucketsAreRefused(t *testing.T) {
	l := bucket.Link{ID: 1, PeerCluster: ring.ClusterID{1}, Types: true}
	for want, change := range map[string]func(*bucket.Entry){
		"linearizable": func(e *bucket.Entry) { e.HasHomes = true },
		"default TTL":  func(e *bucket.Entry) { e.TTL = 1 },
	} {
		var e bucket.Entry
		change(&e)
		requireError(t, checkEntry("carts", &e, l, e.Policy()), want)
	}
	requireError(t, checkEntry("carts", &bucket.Entry{}, l, bucket.LWW), "policy has changed")
	for want, other := range map[string]bucket.Link{
		"being removed": {ID: 2, Types: true, State: bucket.LinkRemoving},
		"still joining": {ID: 2, Types: true, State: bucket.LinkAdding, IsJoiner: true},
		"same setting":  {ID: 2, State: bucket.LinkActive},
	} {
		requireError(t, checkOtherLink(l, other), want)
	}
	for want, peer := range map[string]description{
		"copy of its disks": {},
		"--policy":          {Cluster: l.PeerCluster, Policy: bucket.LWW},
		"earlier link":      {Cluster: l.PeerCluster, Links: []linkSummary{{ID: 2}}},
	} {
		_, err := chooseLink("carts", description{}, peer, false)
		requireError(t, err, want)
	}
}
