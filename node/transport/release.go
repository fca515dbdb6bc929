package transport

import (
	"github.com/starling-kv/starling/internal/release"
)

// admitWithRelease is [TCP.admitPeer], but also refuses a peer whose release is too old.
func (t *TCP) admitWithRelease(other Hello) error {
	if err := t.admitPeer(other); err != nil {
		return err
	}
	if t.opts.NoteRelease == nil {
		return nil
	}
	other.Release = max(other.Release, release.V04)
	t.opts.NoteRelease(other)
	if other.Release < release.Previous {
		return newHandshakeError(ReasonVersion, "node %.64s runs release %v, which cannot share a cluster with %v: %s",
			other.Name, other.Release, release.Current, release.DescribeUpgradePath())
	}
	return nil
}
