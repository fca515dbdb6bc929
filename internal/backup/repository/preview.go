package repository

import (
	"context"
	"os"
	"time"
)

// OpenPreview returns a repository in which a backup can be created and read without changing v. The new files stay in a
// temporary directory until release is called.
func (v *Repository) OpenPreview() (preview *Repository, release func(), err error) {
	dir, err := os.MkdirTemp("", "starling-preview-")
	if err != nil {
		return nil, nil, explainTemporary(err)
	}
	release = func() { _ = os.RemoveAll(dir) } // the command's result does not depend on it
	return &Repository{Backend: previewOverlay{scratchOverlay{overlay{v.Backend, Dir(dir)}}}, Key: v.Key}, release, nil
}

type previewOverlay struct{ scratchOverlay }

// Remove spares the repository's own files, such as the checkpoint of an interrupted backup.
func (o previewOverlay) Remove(ctx context.Context, name string) error {
	return o.temporary.Remove(ctx, name)
}

// PreviewPrune returns what [Repository.Prune] would, and removes nothing.
func (v *Repository) PreviewPrune(ctx context.Context, r Retention, now time.Time) (PruneResult, error) {
	out, err := (&Repository{Backend: keepingBackend{v.Backend}, Key: v.Key}).Prune(ctx, r, now)
	out.DryRun = true
	return out, err
}

// keepingBackend is a [Backend] that ignores changes.
type keepingBackend struct{ Backend }

// Put implements [Backend].
func (keepingBackend) Put(context.Context, string, []byte) error { return nil }

// Remove implements [Backend].
func (keepingBackend) Remove(context.Context, string) error { return nil }
