package chaos

import (
	"testing"

	"github.com/starling-kv/starling/client"
)

// TestMoveAll moves every node of a cluster to other addresses, one after the
// other, under load. The program knows the first addresses alone, and no request
// may fail.
func TestMoveAll(t *testing.T) {
	t.Parallel()
	const members = founders
	s := newSite(t, 2*members)
	old := make([]*process, members)
	for i := range old {
		old[i] = s.start(memberName(i), i)
	}
	for _, p := range old {
		p.awaitReady()
	}
	l := startLoad(t, s.endpoints()[:members])
	for i, p := range old {
		l.until(l.count() + 200)
		p.stop()
		l.until(l.count() + 200)
		s.start(memberName(i), members+i).awaitReady()
	}
	l.until(l.count() + 200)
	l.stop()
	if l.failed > 0 {
		t.Errorf("%d of %d writes failed, the first with %v", l.failed, l.failed+len(l.acked), l.failure)
	}
	l.check(s.endpoints()[2*members-1:], client.Read{R: "2"})
}
