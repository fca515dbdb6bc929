package backupcmd

import (
	"context"
	"maps"
	"slices"

	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
	"github.com/starling-kv/starling/internal/bucket"
)

// linkModes is the part of the response to /buckets that names the linked buckets.
type linkModes struct {
	Linked map[string]bucket.LinkMode `json:"linked"`
}

func (s *Cluster) fetchLinkModes(ctx context.Context) (map[string]bucket.LinkMode, error) {
	var got linkModes
	err := s.callAnyOwner(ctx, func(ctx context.Context, o base.AdminEndpoint) error {
		return base.GetJSON(ctx, o.URL+"/buckets", &got)
	})
	return got.Linked, err
}

// checkLinks refuses a restore that a linked bucket would refuse halfway. selected is the bucket to restore, or empty for all.
func (s *Cluster) checkLinks(ctx context.Context, selected string) error {
	if s.undelete {
		return nil
	}
	modes, err := s.fetchLinkModes(ctx)
	if err != nil {
		return err
	}
	saved := parseBuckets(s.manifest.Buckets)
	for _, name := range slices.Sorted(maps.Keys(modes)) {
		// A backup does not list the buckets that had keys but no properties.
		mayBeSaved := saved.has(name) || s.manifest.Cluster == s.clusterID()
		isRestored := name == selected || (selected == "" && mayBeSaved)
		if err := modes[name].CheckFeatures(name, bucket.MergingRestore.If(isRestored)); err != nil {
			return err
		}
	}
	return nil
}

// checkDeletable refuses to delete a linked bucket. The node would do so too, but only after its keys are gone from all clusters.
func (s *Cluster) checkDeletable(ctx context.Context, name string) error {
	modes, err := s.fetchLinkModes(ctx)
	if err != nil {
		return err
	}
	return modes[name].CheckFeatures(name, bucket.Deletion)
}
