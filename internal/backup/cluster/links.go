package cluster

import (
	"context"
	"maps"
	"slices"
	"time"

	"github.com/starling-kv/starling/internal/backup"
	"github.com/starling-kv/starling/internal/link"
	"github.com/starling-kv/starling/internal/link/setup"
)

const (
	// linksInterval is the time between two checks of the links, each of which calls all nodes of the linked clusters.
	linksInterval = 10 * time.Second
	// linksTimeout limits how long a check delays a restore point. It allows for a frozen node in one of the clusters.
	linksTimeout = 3 * time.Second
)

// linkChecks holds the results of the last two checks of the links.
type linkChecks struct {
	previous, latest []backup.Peer
	buckets          []string // the buckets that were linked at the latest check
	checked          time.Time
}

// FetchPeers returns the peers of the cluster's linked buckets, with the lags from which a backup that begins now would suffer.
// It fails only if the buckets cannot be listed. Calls must not overlap.
func (s *Client) FetchPeers(ctx context.Context) ([]backup.Peer, error) {
	list, err := s.fetchBucketList(ctx)
	if err != nil {
		return nil, err
	}
	return s.checkLinks(ctx, list), nil
}

// checkLinks returns the peers of the linked buckets. A follower calls it after its snapshots, when a link may just have caught up.
// So each peer has the worse lag of the last two checks.
func (s *Client) checkLinks(ctx context.Context, list bucketList) []backup.Peer {
	c, buckets := &s.links, slices.Sorted(maps.Keys(list.Linked))
	if len(buckets) == 0 {
		*c = linkChecks{}
		return nil
	}
	if time.Since(c.checked) >= linksInterval || !slices.Equal(buckets, c.buckets) {
		ctx, cancel := context.WithTimeout(ctx, linksTimeout)
		defer cancel()
		var status setup.LinkList
		// After a failure the lags are unknown. The data matters more.
		_ = s.CallAnyOwner(ctx, func(ctx context.Context, o Member) error { return s.GetJSON(ctx, o.URL+"/links?peers=true", &status) })
		*c = linkChecks{previous: c.latest, latest: listPeers(buckets, status.Links, c.latest), buckets: buckets, checked: time.Now()}
	}
	return backup.CombineLags(c.previous, c.latest)
}

// listPeers returns at least one peer for each bucket. If the status lacks a bucket, its peers are those that were known before.
func listPeers(buckets []string, status []setup.LinkStatus, known []backup.Peer) (peers []backup.Peer) {
	for _, name := range buckets {
		var found []backup.Peer
		for i := range status {
			if l := &status[i]; l.Bucket == name {
				found = append(found, backup.Peer{Bucket: name, Name: l.Peer, IncomingLag: measureLag(l.Incoming)})
			}
		}
		if len(found) > 0 {
			peers = append(peers, found...)
			continue
		}
		for _, p := range known {
			if p.Bucket == name {
				found = append(found, backup.Peer{Bucket: name, Name: p.Name})
			}
		}
		if len(found) == 0 {
			found = []backup.Peer{{Bucket: name}}
		}
		peers = append(peers, found...)
	}
	return peers
}

// measureLag returns [backup.Peer.IncomingLag]. A peer's figure does not cover a first copy, or a node that has not begun to send.
func measureLag(p *setup.LinkProgress) int {
	if p == nil || p.Uncopied > 0 || p.Obstacle == string(link.ObstacleStarting) {
		return 0
	}
	return backup.RoundLag(p.LagSeconds)
}
