package repository

import (
	"context"
	"os"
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
