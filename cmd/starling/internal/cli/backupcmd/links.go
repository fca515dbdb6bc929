package backupcmd

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
	"github.com/starling-kv/starling/internal/backup"
	"github.com/starling-kv/starling/internal/backup/cluster"
	"github.com/starling-kv/starling/internal/bucket"
)

// linkModes is the part of the response to /buckets that names the linked buckets.
type linkModes struct {
	Linked map[string]bucket.LinkMode `json:"linked"`
}

func (s *Cluster) fetchLinkModes(ctx context.Context) (map[string]bucket.LinkMode, error) {
	var got linkModes
	err := s.CallAnyOwner(ctx, func(ctx context.Context, o cluster.Member) error {
		return base.GetJSON(ctx, o.URL+"/buckets", &got)
	})
	return got.Linked, err
}

// checkLinks refuses a merging restore of a linked bucket. If selected is empty, it notes the linked buckets to skip instead.
func (s *Cluster) checkLinks(ctx context.Context, selected string) error {
	if s.WithDeleted {
		return nil
	}
	modes, err := s.fetchLinkModes(ctx)
	if err != nil {
		return err
	}
	if selected != "" {
		return modes[selected].CheckFeatures(selected, bucket.MergingRestore)
	}
	saved := parseBuckets(s.Manifest.Buckets)
	s.linked = make(map[string]bool)
	for name := range modes {
		// A backup does not list the buckets that had keys but no properties.
		s.linked[name] = saved.has(name) || s.Manifest.Cluster == s.ID()
	}
	return nil
}

// skipLinked reports whether the restore must skip a bucket, and notes that it has.
func (s *Cluster) skipLinked(name string) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	_, isLinked := s.linked[name]
	if isLinked {
		s.linked[name] = true
	}
	return isLinked
}

func (s *Cluster) listSkipped() []string {
	return slices.DeleteFunc(slices.Sorted(maps.Keys(s.linked)), func(name string) bool { return !s.linked[name] })
}

func explainSkipped(names []string) error {
	if len(names) == 0 {
		return nil
	}
	return fmt.Errorf("skipped each bucket that is linked to another cluster (%s): refill it with starling link resync, "+
		"or select it with --bucket and add --into, --rewind or --deleted", strings.Join(names, ", "))
}

// warnAboutLinks says, once and before any write, what the rewind does to the peers of its bucket.
func (r *rewinder) warnAboutLinks(peers []backup.Peer) {
	if r.out.LinkWarnings != nil {
		return
	}
	for _, p := range peers {
		if p.Bucket == r.options.Only.Bucket {
			text := explainLinkedRewind(p, r.options.Past.Peers)
			r.out.LinkWarnings = append(r.out.LinkWarnings, text)
			base.Printf(r.env.Stderr, "warning: %s\n", text)
		}
	}
}

// explainLinkedRewind describes the effect on a peer, given the peers that the backup has recorded. A rewind cannot tell a write that
// arrived after the backup from one that was made after it.
func explainLinkedRewind(peer backup.Peer, saved []backup.Peer) string {
	const remedy = ": if you need them, export the bucket first, choose another backup with --at, or undo the rewind"
	text := fmt.Sprintf("bucket %s is linked to %s, so the rewind changes that cluster too. ", peer.Bucket, peer.DescribePeer())
	i := slices.IndexFunc(saved, func(p backup.Peer) bool { return p.Bucket == peer.Bucket && p.Name == peer.Name })
	switch {
	case i < 0:
		return text + "The backup does not record this link, so the rewind may undo writes that the peer made before the backup" + remedy
	case saved[i].IncomingLag == 0:
		return text + "The link was down or not in sync at the time of the backup, " +
			"so the rewind also undoes the peer's earlier writes that had not arrived" + remedy
	case saved[i].IncomingLag > backup.UsualLag:
		return text + fmt.Sprintf("The link lagged, so the rewind also undoes the peer's writes of up to %v before the backup",
			time.Duration(saved[i].IncomingLag)*time.Second) + remedy
	}
	return text + "The link was in sync, so the backup lacks only the peer's writes of the last few seconds"
}

// checkDeletable refuses to delete a linked bucket. The node would do so too, but only after its keys are gone from all clusters.
func (s *Cluster) checkDeletable(ctx context.Context, name string) error {
	modes, err := s.fetchLinkModes(ctx)
	if err != nil {
		return err
	}
	return modes[name].CheckFeatures(name, bucket.Deletion)
}
