package storage

import (
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/storage/keys"
	"github.com/starling-kv/starling/node/storage/watermark"
)

// Update is a [Step] that changes one record.
type Update struct {
	Slot kv.Slot

	// Sync, Size, Frees and Done are as in [Step].
	Sync  bool
	Size  int
	Frees bool
	Done  func(error)

	// Mend has a damaged record count as absent: see [Tx.GetMended].
	Mend bool

	// Apply decides what becomes of the record, as Run does in [Step]. It is given the
	// session in which new actors are minted, and not called if the record is damaged
	// and not to be mended.
	Apply func(old kv.Record, session uint64) (Change, error)
}

// Submit queues an update, as [Store.SubmitStep] queues a step. It also fails with
// [ErrBadKey].
func (s *Store) Submit(u Update) error {
	if err := keys.CheckKey(u.Slot.Key); err != nil {
		return err
	}
	return s.SubmitStep(Step{Sync: u.Sync, Size: u.Size, Frees: u.Frees, Done: u.Done, Run: func(tx *Tx) error {
		old, err := tx.get(u.Slot, u.Mend)
		if err != nil {
			return err
		}
		c, err := u.Apply(old, tx.Session())
		if err == nil {
			tx.Put(u.Slot, c)
		}
		return err
	}})
}

// SubmitMeta queues a step that changes the fact stored under name. apply is given nil if
// there is no such fact, and removes the fact by returning nil. Facts are few and small:
// they may use half of the space that the low watermark keeps free.
func (s *Store) SubmitMeta(name string, apply func(old []byte) ([]byte, error), sync bool, done func(error)) error {
	if err := keys.CheckMetaName(name); err != nil {
		return err
	}
	return s.submitFor(Step{Sync: sync, Done: done, Run: func(tx *Tx) error {
		old, err := tx.Fact(name)
		if err != nil {
			return err
		}
		next, err := apply(old)
		if err == nil {
			tx.SetFact(name, next)
		}
		return err
	}}, watermark.ForMetadata)
}
