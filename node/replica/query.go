package replica

import (
	"errors"
	"fmt"
	"runtime"
	"slices"
	"time"

	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/internal/index"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/storage"
	"github.com/starling-kv/starling/ring"
)

// appendEntries is [Replica.appendKeys] for a query. The names in the reply are positions in the index.
func (r *Replica) appendEntries(reply *message.ListReply, v ring.View, req *message.ListRequest, details *detailer) error {
	d, err := r.store.FindSecondary(req.Index)
	rest := index.Range{ID: req.Index, Group: req.Group, After: req.After, Before: req.Before, Prefix: req.Prefix, Reverse: req.Reverse}
	cursor := &rest.After
	if req.Reverse {
		cursor = &rest.Before
	}
	for err == nil && len(reply.Names) < req.Limit && !details.isFull() {
		var entries []index.Entry
		entries, reply.More, err = r.store.ScanEntries(rest, min(listBatch, req.Limit-len(reply.Names)))
		for i := 0; i < len(entries) && err == nil; i++ {
			if details.isFull() {
				reply.More = true
				break
			}
			if *cursor = entries[i].Position(); v.Owns(r.self, ring.Partition(entries[i].Slot.Partition), req.N) {
				err = r.appendEntry(reply, req, d, &entries[i], *cursor, details)
			}
		}
		if !reply.More {
			break
		}
		runtime.Gosched()
	}
	if building, ok := errors.AsType[*storage.SecondaryError](err); ok { // an incomplete index must not count toward a quorum
		return &kv.Error{
			Code: kv.CodeNotReady, RetryAfter: time.Second,
			Message: fmt.Sprintf("%v: try again when starling index list shows it as ready", building),
		}
	}
	return err
}

// appendEntry adds an entry to the reply. It has values only if a visible value of the local record matches it. An entry without
// them must be sent too, because the merged record may show a value that is hidden or expired here.
func (r *Replica) appendEntry(
	reply *message.ListReply, req *message.ListRequest, d *index.Definition, e *index.Entry, position string, details *detailer,
) error {
	l, err := r.store.ReadEntry(e)
	if err != nil {
		return err
	}
	s, exists := r.describeKey(&l, req)
	isStored, isVisible := false, false
	visible := l.Record.View(req.LastWriteWins, req.At.Time()).Values()
	for i := range l.Record.Live {
		v := &l.Record.Live[i]
		if v.Value.Kind != kv.KindValue {
			continue
		}
		switch matches, isKnown := r.store.MatchesEntry(d, e, v); {
		case !isKnown:
			isStored, s.Presence = true, s.Uncertain()
		case matches:
			isStored = true
			isVisible = isVisible || slices.ContainsFunc(visible, func(shown kv.Version) bool { return shown.Dot == v.Dot })
		}
	}
	if !isStored && !l.Damaged {
		r.store.RemoveStaleEntry(d.ID, *e)
	}
	if !isVisible {
		s.Values = 0
	}
	if s.Name = position; exists {
		details.addTo(&s, &l)
		reply.Names = append(reply.Names, s)
	}
	return nil
}
