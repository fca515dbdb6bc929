package chaos

import (
	"testing"

	"github.com/starling-kv/starling/client"
)

// TestReplaceAll replaces every member of a cluster, one after the other, under
// load. The program knows the addresses of the first members alone, and no request
// may fail.
func TestReplaceAll(t *testing.T) {
	t.Parallel()
	const members = founders
	s := newSite(t, 2*members)
	nodes := make([]*process, members)
	for i := range nodes {
		nodes[i] = s.start(memberName(i), i)
	}
	for _, p := range nodes {
		p.awaitReady()
	}
	l := startLoad(t, s.endpoints()[:members])
	for i, old := range nodes {
		l.until(l.count() + 100)
		newcomer := s.start(memberName(members+i), members+i, byOrder)
		newcomer.awaitReady()
		s.order(newcomer.url, "replace", old.name, newcomer.name, "--yes", "--wait")
		old.awaitEnd() // by itself, since it is no member any more
	}
	l.until(l.count() + 100)
	l.stop()
	if l.failed > 0 {
		t.Errorf("%d of %d writes failed, the first with %v", l.failed, l.failed+len(l.acked), l.failure)
	}
	l.check(s.endpoints()[2*members-1:], client.Read{R: "2"})
}
