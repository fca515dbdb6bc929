package storage

import (
	"encoding/binary"
	"errors"
	"slices"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/storage/engine"
	"github.com/starling-kv/starling/node/storage/internal/liveindex"
	"github.com/starling-kv/starling/node/storage/keys"
)

// The score index lets readers list a sorted set in score order. It has one entry per member, keyed by score,
// which holds the time of the member's last write. The transaction that changes the score or that time also
// writes the entry. A crash may leave an entry at an old score, so readers must also check the member's
// record.

// Scores returns the members of a sorted set that q selects, and reports whether more follow. The set is
// stored under own.Key. Removed members, and members last written before since, are omitted.
//
// A crash can leave stale entries in the index by score, and the offset q.Skip would count them as members.
// Set exact to check each index entry against the member's record.
func (s *Store) Scores(own kv.Slot, q kv.Scores, since kv.HLC, exact bool) (places []kv.Place, more bool, err error) {
	list := func(x *liveindex.Index) { places, more = x.Places(&q) }
	if s.live.Read(own, kv.ItemZSet, since, list) ||
		(q.Skip > longWalk || s.HasManyRemoved(own, kv.ItemZSet, since)) && s.readLiveIndex(own, kv.ItemZSet, since, list) {
		return places, more, nil
	}
	if s.index.readyError() == nil {
		places, more, err = s.scoresFromIndex(own, &q, since, exact && q.Skip > 0)
		if !errors.Is(err, ErrCorrupt) {
			return places, more, err
		}
		s.index.requestRebuild()
	}
	return s.scoresFromRecords(own, &q, since)
}

// CountScores returns the number of members of a sorted set in the range q. It omits removed members and
// members last written before the time since. If exact is set, it does not count stale entries that a crash
// left in the score index.
func (s *Store) CountScores(own kv.Slot, q kv.Scores, since kv.HLC, exact bool) (n uint64, err error) {
	count := func(x *liveindex.Index) {
		from, to := x.ScoreBounds(&q)
		n = uint64(to - from)
	}
	if s.live.Read(own, kv.ItemZSet, since, count) ||
		s.HasManyRemoved(own, kv.ItemZSet, since) && s.readLiveIndex(own, kv.ItemZSet, since, count) {
		return n, nil
	}
	if err := s.index.readyError(); err != nil {
		return 0, err
	}
	err = s.scanScoreIndex(own, &q, since, exact, func(keys.Address) error {
		if n++; n == longWalk && s.readLiveIndex(own, kv.ItemZSet, since, count) {
			return errStopScan
		}
		return nil
	})
	if errors.Is(err, errStopScan) {
		err = nil
	}
	return n, err
}

// scanScoreIndex calls fn with the entries of a sorted set's score index in the range q. If verify is set, it
// reads each member's record and skips the entries whose score is out of date.
func (s *Store) scanScoreIndex(own kv.Slot, q *kv.Scores, since kv.HLC, verify bool, fn func(keys.Address) error) error {
	from, to := keys.ScoresRange(own, q)
	deleted, err := s.scanCounting(from, to, q.Reverse, func(key, envelope []byte) error {
		at, payload, err := s.decodeEntry(key, envelope)
		// The payload is nil if the entry was removed after the scan began.
		if err != nil || len(payload) != stampBytes || kv.HLC(binary.BigEndian.Uint64(payload)) < since {
			return err
		}
		if verify {
			member, err := s.Get(at.Slot)
			if score, ok := member.Score(); err != nil || !ok || score != at.Score {
				return err
			}
		}
		return fn(at)
	})
	// Each change of a score leaves a deleted entry. A live index spares later reads from passing them.
	if deleted >= manyRemoved {
		if items, err := s.ItemsOf(own, kv.ItemZSet); err == nil && uint64(deleted) >= items.Records/16 {
			s.readLiveIndex(own, kv.ItemZSet, since, func(*liveindex.Index) {})
		}
	}
	return err
}

// scanCounting is the method of [engine.CountingScanner], for any engine.
func (s *Store) scanCounting(from, to []byte, back bool, fn func(key, value []byte) error) (deleted int, err error) {
	if e, ok := s.engine.(engine.CountingScanner); ok {
		return e.ScanCounting(from, to, back, fn)
	}
	if back {
		return 0, s.engine.ScanBack(from, to, fn)
	}
	return 0, s.engine.Scan(from, to, fn)
}

// scoresFromIndex implements [Store.Scores] with the score index on disk.
func (s *Store) scoresFromIndex(own kv.Slot, q *kv.Scores, since kv.HLC, verify bool) (places []kv.Place, more bool, err error) {
	passed := 0
	err = s.scanScoreIndex(own, q, since, verify, func(at keys.Address) error {
		switch {
		case passed < q.Skip:
			passed++
			return nil
		case len(places) == q.Limit:
			return errStopScan
		}
		places = append(places, kv.Place{Score: at.Score, Name: at.Slot.Key.Item})
		return nil
	})
	if errors.Is(err, errStopScan) {
		return places, true, nil
	}
	return places, false, err
}

// scoresFromRecords implements [Store.Scores] by reading and sorting all members. It is used while the score
// index is unavailable.
func (s *Store) scoresFromRecords(own kv.Slot, q *kv.Scores, since kv.HLC) (places []kv.Place, more bool, err error) {
	err = s.ScanItems(own, kv.ItemZSet, "", func(name string, r kv.Record) error {
		score, ok := r.Score()
		if p := (kv.Place{Score: score, Name: name}); ok && r.Shows(since) && q.Holds(p) {
			places = append(places, p)
		}
		return nil
	})
	slices.SortFunc(places, q.Order)
	places = places[min(q.Skip, len(places)):]
	n := min(len(places), q.Limit)
	return places[:n], n < len(places), err
}

// addScoreChange adds the score index updates for replacing the sorted set member old with next.
func (p *writePlan) addScoreChange(slot kv.Slot, old, next kv.Record) {
	was, wasThere := old.Score()
	is, isThere := next.Score()
	before, _ := old.LastShown()
	last, _ := next.LastShown()
	if was == is && wasThere == isThere && before == last {
		return
	}
	if wasThere && (was != is || !isThere) {
		p.entry = append(p.entry, engine.Op{Key: keys.ScoreAddress(slot, was).Bytes(), Delete: true})
	}
	if isThere {
		p.entry = append(p.entry, scoreOp(slot, is, last))
	}
}

const stampBytes = 8

// scoreOp returns the operation that writes a member's score index entry. last is the timestamp of the
// member's latest value.
func scoreOp(slot kv.Slot, score float64, last kv.HLC) engine.Op {
	key := keys.ScoreAddress(slot, score).Bytes()
	return engine.Op{Key: key, Value: keys.Seal(key, binary.BigEndian.AppendUint64(keys.NewEnvelope(stampBytes), uint64(last)))}
}
