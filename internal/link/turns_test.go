package link

import (
	"testing"

	"github.com/starling-kv/starling/kv"
)

// versionDisk holds the same record under every key.
type versionDisk struct {
	Store

	record kv.Record
}

func (d versionDisk) Get(kv.Slot) (kv.Record, error) { return d.record, nil }
func (versionDisk) Floor() kv.Moment                 { return 0 }

func TestResyncVoidsVouching(t *testing.T) {
	c, key, record := newBeatCluster(t), kv.Key{Bucket: "b", Name: "k"}, newRecord([]byte("v"))
	l, view := c.nodes[0], *c.view.Load()
	record.Mine.At = 5
	l.cfg.Store = versionDisk{record: record}
	l.positions.finishScan(int(view.Partition(key.Hash())), position{sequence: 5}, 0)
	for resyncs, want := range []Outcome{Held, Failed} {
		sent := MemberRequest{op: opConsult, offers: []Offer{{key, DigestRecord(key, record)}}, reaps: []uint64{0}, resyncs: uint64(resyncs)}
		req, err := DecodeMemberRequest(sent.Append(nil))
		c.check(err)
		if got := l.serveConsult(view, req).results[0].Outcome; got != want {
			t.Errorf("after %d resyncs, the outcome is %d, want %d", resyncs, got, want)
		}
	}
}
