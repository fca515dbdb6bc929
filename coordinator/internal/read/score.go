package read

import (
	"cmp"
	"context"
	"slices"

	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/kv"
)

// ScoreQuery is a request for members of a sorted set by score. Scores are compared as 64-bit floats.
type ScoreQuery struct {
	message.Options
	kv.Scores // the range of scores; its Limit must be 1 to [message.MaxRange]

	Key kv.Key
}

// ScoredMember is a member of a sorted set, with its score.
type ScoredMember struct {
	Name     string // the name in its stored form; a long name is shortened, and NameTail holds the rest
	NameTail string // the rest of a long name: see [kv.FullName]
	Score    kv.Number
}

// Place returns the member's sort key in its sorted set: its score and its name.
func (s *ScoredMember) Place() kv.Place { return kv.Place{Score: s.Score.Float(), Name: s.Name} }

// ByScore returns one page of the members of a sorted set, ordered by score and then by name. Very long names
// are compared in the shortened form in which they are stored. more reports whether further members follow. A
// page is also limited in bytes, so long names can make it shorter than q.Limit, but never empty.
//
// The replicas list members from their score indexes, which may be stale. So every member that any of them
// lists is looked up, and returned with its current score.
func (rd *Reader) ByScore(ctx context.Context, q ScoreQuery) (found []ScoredMember, more bool, err error) {
	if q.Limit < 1 || q.Limit > message.MaxRange {
		return nil, false, message.WithoutOutcome(message.BadRequest("limit=%d: use 1 to %d", q.Limit, message.MaxRange))
	}
	ctx, cancel := rd.pool.WithTimeout(ctx, cmp.Or(q.Timeout, rd.pool.Defaults.Timeout))
	defer cancel()
	if q.Skip > 0 {
		if q.After, err = rd.skipMembers(ctx, q); err != nil || q.After == nil {
			return nil, false, err
		}
		q.Skip = 0
	}
	for {
		if found, more, err = rd.pageByScore(ctx, q); err != nil {
			return nil, false, err
		}
		complete, truncated, err := rd.loadNameTails(ctx, q, found)
		if more = more || truncated; err != nil || len(complete) > 0 || !more {
			return complete, more, err
		}
	}
}

// loadNameTails fetches the rest of the member names that are too long to be stored in their records. It
// leaves out members that were removed meanwhile, and truncates the list where the names become too large for
// one page.
func (rd *Reader) loadNameTails(
	ctx context.Context, q ScoreQuery, members []ScoredMember,
) (complete []ScoredMember, truncated bool, err error) {
	lacksTail := func(m *ScoredMember) bool { return len(m.Name) == kv.LongNameBytes && m.NameTail == "" }
	l := Query{Options: q.Options, Key: q.Key, withTails: true}
	for i := range members {
		if lacksTail(&members[i]) {
			l.Items = append(l.Items, message.Item{Kind: kv.ItemZSet, Name: members[i].Name})
		}
	}
	if len(l.Items) == 0 {
		return members, false, nil
	}
	got, err := rd.Query(ctx, l)
	if err != nil {
		return nil, false, err
	}
	for _, m := range members {
		if lacksTail(&m) {
			item := &got.Items[0]
			if got.Items = got.Items[1:]; !item.Exists {
				continue
			}
			if m.NameTail = item.NameTail; lacksTail(&m) {
				return complete, true, nil
			}
		}
		complete = append(complete, m)
	}
	return complete, false, nil
}

func (rd *Reader) pageByScore(ctx context.Context, q ScoreQuery) (found []ScoredMember, more bool, err error) {
	asked := q.Scores
	// each read requests more members than the last, to get past long runs of removed ones
	for asked.Limit++; ; asked.Limit = min(4*asked.Limit, message.MaxItems) {
		got, err := rd.Query(ctx, Query{Options: q.Options, Key: q.Key, scores: &asked, Counts: []kv.ItemKind{kv.ItemZSet}})
		if err != nil {
			return nil, false, err
		}
		members, err := rd.lookUpMembers(ctx, q, got.positions.names)
		if err != nil {
			return nil, false, err
		}
		for _, m := range members {
			if asked.Holds(m.Place()) && got.positions.covers(&asked, m.Place()) {
				found = append(found, m)
			}
		}
		none := got.Counts[0].Known && got.Counts[0].visible == 0
		if len(found) > q.Limit || !got.positions.truncated || none {
			break
		}
		asked.After = &got.positions.end
	}
	slices.SortFunc(found, func(a, b ScoredMember) int { return q.Order(a.Place(), b.Place()) })
	more = len(found) > q.Limit
	return found[:min(len(found), q.Limit)], more, nil
}

// skipMembers skips the first q.Skip members of a sorted-set range. It returns the score and name of the last
// one skipped, or nil if the range is shorter. If the replicas' score indexes all give the same answer, it
// need not read the skipped members.
func (rd *Reader) skipMembers(ctx context.Context, q ScoreQuery) (*kv.Place, error) {
	asked := q.Scores
	asked.Skip, asked.Limit = q.Skip-1, 1
	got, err := rd.queryPositions(ctx, q, &asked)
	if err != nil {
		return nil, err
	}
	if got.hasExactPositions() {
		if len(got.positions.names) == 0 {
			return nil, nil //nolint:nilnil // the range has fewer members than are skipped
		}
		return &got.positions.first, nil
	}
	for left := q.Skip; ; {
		q.Skip, q.Limit = 0, min(left, message.MaxRange)
		found, more, err := rd.pageByScore(ctx, q)
		if err != nil || len(found) == 0 {
			return nil, err
		}
		last := found[len(found)-1].Place()
		if left -= len(found); left == 0 {
			return &last, nil
		}
		if !more {
			return nil, nil //nolint:nilnil // the range has fewer members than are skipped
		}
		q.After = &last
	}
}

// CountScores returns how many members are in a range of scores, ignoring q's limit. It uses the replicas' indexes if
// they agree, and otherwise reads the members.
func (rd *Reader) CountScores(ctx context.Context, q ScoreQuery) (n uint64, err error) {
	asked := q.Scores
	asked.Limit = 0
	got, err := rd.queryPositions(ctx, q, &asked)
	if err != nil || got.hasExactPositions() {
		return got.positions.within, err
	}
	for q.Limit = message.MaxRange; ; {
		found, more, err := rd.pageByScore(ctx, q)
		if n += uint64(len(found)); err != nil || !more {
			return n, err
		}
		last := found[len(found)-1].Place()
		q.After = &last
	}
}

// queryPositions reads a count or an offset from the score indexes. If only one replica replies, as with n=1, no other
// confirms its index. queryPositions then reads again at the key's home or on this node, which verify their index.
func (rd *Reader) queryPositions(ctx context.Context, q ScoreQuery, asked *kv.Scores) (QueryResult, error) {
	query := Query{Options: q.Options, Key: q.Key, scores: asked, Counts: []kv.ItemKind{kv.ItemZSet}}
	got, err := rd.Query(ctx, query)
	switch {
	case err != nil || got.positions.atHome || got.positions.soleReplica == 0:
		return got, err
	case rd.IsLinearizableRead(q.Key, q.Options):
		query.atHome = true
	case got.positions.soleReplica == rd.pool.Self:
		query.LocalOnly = true
	default:
		return got, nil
	}
	if verified, err := rd.Query(ctx, query); !IsDiskFull(err) {
		return verified, err
	}
	return got, nil
}

// lookUpMembers returns the named members that exist, with their current scores.
func (rd *Reader) lookUpMembers(ctx context.Context, q ScoreQuery, names []string) (found []ScoredMember, err error) {
	for batch := range slices.Chunk(names, message.MaxOps) {
		l := Query{Options: q.Options, Key: q.Key, Items: make([]message.Item, len(batch))}
		for i, name := range batch {
			l.Items[i] = message.Item{Kind: kv.ItemZSet, Name: name}
		}
		got, err := rd.Query(ctx, l)
		if err != nil {
			return nil, err
		}
		for _, item := range got.Items {
			if score, err := kv.ParseNumber(string(item.Data)); item.Exists && err == nil {
				found = append(found, ScoredMember{Name: item.Name, NameTail: item.NameTail, Score: score})
			}
		}
	}
	return found, nil
}

// scorePositions is the merge of the sorted-set members that the replicas have listed from their score
// indexes.
type scorePositions struct {
	names     []string // names of the listed members, without duplicates
	end       kv.Place // if some replies were truncated, the earliest position at which one of them ends
	truncated bool

	first  kv.Place
	within uint64 // the number of members in the score range, if requested
	// agreed is set if the replies can be trusted: two or more replicas gave the same answer, or the key's
	// leader gave it. Any other single replica may be wrong after a crash.
	agreed bool
	atHome bool // the reply is from the key's leader, which has verified its score index against the stored set

	soleReplica kv.NodeID // the node that has replied, if it is the only one
}

// hasExactPositions reports whether the replicas' score indexes are reliable for this sorted set. If so,
// counts by score and lookups by offset can use the indexes, without reading each element.
func (res *QueryResult) hasExactPositions() bool {
	return res.positions.agreed && (res.positions.atHome || res.Counts[0].Known)
}

// covers reports whether every replica's list of members is complete up to p, a position in the sorted set.
func (s *scorePositions) covers(q *kv.Scores, p kv.Place) bool {
	return !s.truncated || q.Order(p, s.end) <= 0
}

// noteAgreement sets s.agreed if at least two replicas have replied, and all listed the same members and
// scores.
func (s *scorePositions) noteAgreement(q *kv.Scores, results []*message.ItemResult) {
	for _, f := range results {
		if q.Limit == 0 && !f.HasScoreCount || f.ScoreCount != results[0].ScoreCount || !slices.Equal(f.Places, results[0].Places) {
			return
		}
	}
	if len(results) == 0 || len(results) == 1 && !s.atHome {
		return
	}
	s.agreed, s.within = true, results[0].ScoreCount
	if len(results[0].Places) > 0 {
		s.first = results[0].Places[0]
	}
}

// mergePositions merges the lists of members by score that the replicas have returned.
func (res *Result) mergePositions(q *kv.Scores, atHome bool) (all scorePositions) {
	if q == nil {
		return scorePositions{}
	}
	var lists [][]kv.Place
	var results []*message.ItemResult
	for _, r := range res.Replies {
		if !res.isMergeable(r) || r.ItemResult == nil {
			continue
		}
		listed := r.ItemResult.Places
		results = append(results, r.ItemResult)
		lists = append(lists, listed)
		if n := len(listed); n > 0 && r.ItemResult.MorePlaces && all.covers(q, listed[n-1]) {
			all.end, all.truncated = listed[n-1], true
		}
	}
	for _, p := range slices.Concat(lists...) {
		if all.covers(q, p) {
			all.names = append(all.names, p.Name)
		}
	}
	slices.Sort(all.names)
	all.names = slices.Compact(all.names)
	if all.atHome = atHome; len(res.Replies) == 1 {
		all.soleReplica = res.Replies[0].From
	}
	all.noteAgreement(q, results)
	return all
}
