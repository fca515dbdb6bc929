package message

import (
	"errors"
	"sync"

	"github.com/starling-kv/starling/kv"
)

// A Snapshot checks that the reads of one command all see the same committed version of each key. It stores no
// data, so a read that finds another version fails with [ErrChanged]. The command must then start again, usually
// at the key's home, where no write can come between its reads.
//
// The zero value is ready, and safe for concurrent use.
type Snapshot struct {
	mu       sync.Mutex
	firstKey string // most commands read one key, which thus needs no map
	first    KeyVersion
	others   map[string]*KeyVersion
}

// KeyVersion identifies the state of a key that one read has seen.
type KeyVersion struct {
	Own    uint64 // digest of the key's value and expiry
	Cutoff kv.HLC // data with an earlier timestamp had expired
	// HasItems says that the read concerned the key's collections. Items is then their digest, or 0 if the
	// replicas could not compute it, and Records is the number of their records.
	HasItems bool
	Items    uint64
	Records  uint64
}

// Observe notes the version that a read of the named key has seen. It returns [ErrChanged] unless all earlier
// reads of that key are known to have seen the same.
func (s *Snapshot) Observe(name string, v KeyVersion) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	switch seen := s.others[name]; {
	case s.firstKey == "":
		s.firstKey, s.first = name, v
	case s.firstKey == name:
		return s.first.confirm(v)
	case seen != nil:
		return seen.confirm(v)
	case s.others == nil:
		s.others = map[string]*KeyVersion{name: new(v)}
	default:
		s.others[name] = new(v)
	}
	return nil
}

// Records returns how many item records the first key had, or 0 if no read has counted them.
func (s *Snapshot) Records() uint64 {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.first.Records
}

func (v *KeyVersion) confirm(later KeyVersion) error {
	itemsDiffer := v.HasItems && later.HasItems && (v.Items == 0 || v.Items != later.Items)
	if itemsDiffer || v.Own != later.Own || v.Cutoff != later.Cutoff {
		return ErrChanged
	}
	if later.HasItems {
		*v = later
	}
	return nil
}

// IsChanged reports whether a read has failed only because a concurrent write changed its key.
func IsChanged(err error) bool { return errors.Is(err, ErrChanged) || errors.Is(err, ErrReadAgain) }
