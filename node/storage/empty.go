package storage

import (
	"errors"

	"github.com/starling-kv/starling/node/storage/keys"
)

// errNotEmpty ends a scan that has found what it was for.
var errNotEmpty = errors.New("there is an entry")

// Empty reports whether the store holds no record and no hint.
func (s *Store) Empty() (bool, error) {
	for _, sp := range []keys.Space{keys.SpaceRecord, keys.SpaceHint} {
		from, to := sp.Range()
		err := s.engine.Scan(from, to, func(_, _ []byte) error { return errNotEmpty })
		if errors.Is(err, errNotEmpty) {
			return false, nil
		}
		if err != nil {
			return false, err
		}
	}
	return true, nil
}
