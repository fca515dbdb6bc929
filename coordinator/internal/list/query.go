package list

import (
	"context"
	"encoding/base64"
	"encoding/binary"
	"slices"
	"strings"

	"golang.org/x/sync/errgroup"

	"github.com/starling-kv/starling/coordinator/internal/read"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/index"
	"github.com/starling-kv/starling/kv"
)

// A query is a listing whose names are the positions of a secondary index: see [index.Position]. Each replica indexes only its
// own records, and may lack a write or a delete. The union of r replicas therefore only proposes keys, and the merged record of
// each decides whether it is a row.

// IndexQuery makes a [List] a query of a secondary index. Start and End are then indexed values, and After is opaque.
// Siblings and Sweep must not be set. A key has one row for each of its values that the query selects.
type IndexQuery struct {
	Name   string
	Group  string  // the key group, without braces; only a per-group index has one
	Equals *string // selects one value, in place of Start and End
}

// Match says which value of which index a row of a query has.
type Match struct {
	index *index.Definition
	value index.Value
}

// Value returns the row's indexed value.
func (m *Match) Value() index.Value { return m.value }

// IsShownBy reports whether a read of the row's key, with the data of its values, confirms the row.
func (m *Match) IsShownBy(got *read.GetResult) bool {
	return slices.ContainsFunc(got.Values, func(v read.Value) bool { return m.index.Matches(v.Data, m.value) })
}

// Cursor returns the [List.After] that continues a listing after k.
func (k *ListedKey) Cursor() string {
	if k.Match == nil {
		return k.Name
	}
	return formatCursor(k.Match.index, index.Position(k.Match.value, k.Name))
}

func formatCursor(d *index.Definition, position string) string {
	return base64.RawURLEncoding.EncodeToString(append(binary.BigEndian.AppendUint64(nil, uint64(d.ID)), position...))
}

func parseCursor(d *index.Definition, cursor string) (position string, err error) {
	if cursor == "" {
		return "", nil
	}
	b, _ := base64.RawURLEncoding.DecodeString(cursor)
	position = string(b[min(len(b), 8):])
	if _, _, ok := index.SplitPosition(position); !ok || formatCursor(d, position) != cursor {
		return "", message.BadRequest("after is not a cursor of index %s: pass the next of the previous page, or start again", d.Name)
	}
	return position, nil
}

// resolveIndex finds the index of a query in the bucket b, and converts Start, End and After to positions in it.
func (l *List) resolveIndex(b *bucket.Entry) error {
	q := l.Index
	d, err := b.FindIndex(q.Name)
	switch {
	case err != nil:
		return &kv.Error{Code: kv.CodeNotFound, Message: err.Error()}
	case q.Equals != nil && l.Start+l.End != "":
		return message.BadRequest("equals cannot be combined with start or end: use one or the other")
	case d.NeedsGroup() && q.Group == "":
		return message.BadRequest("index %s is per group: name a key group with group, without braces", d.Name)
	case !d.NeedsGroup() && q.Group != "":
		return message.BadRequest("index %s covers the whole bucket: omit group, or create an index with per_group", d.Name)
	case strings.Contains(q.Group, "}") || len(q.Group) > kv.MaxKeyBytes:
		return message.BadRequest("invalid group: give the text between the braces of its keys, such as acme for {acme}/ann")
	}
	l.definition = &d
	if l.Start, l.End, err = findBounds(&d, l.Start, l.End, q.Equals); err != nil {
		return err
	}
	l.After, err = parseCursor(&d, l.After)
	return err
}

// findBounds returns the positions between which the selected values lie. An empty one sets no bound.
func findBounds(d *index.Definition, start, end string, equals *string) (after, before string, err error) {
	if equals != nil {
		v, err := d.ParseValue(*equals)
		if err != nil {
			return "", "", message.BadRequest("equals: %v", err)
		}
		return index.Below(v), index.Above(v), nil
	}
	for _, bound := range []*string{&start, &end} {
		if *bound == "" {
			continue
		}
		v, err := d.ParseValue(*bound)
		if err != nil {
			return "", "", message.BadRequest("start or end: %v", err)
		}
		*bound = index.Below(v)
	}
	if end != "" && start > end {
		return "", "", message.BadRequest("start is above end: give the lower bound as start, even with order=desc")
	}
	return start, end, nil
}

// minCheckedRows is the fewest candidates that a query checks in one round, however few rows its page lacks.
const minCheckedRows = 16

// queryPage is [Lister.listPage] for a query. out.Next is a position.
func (ls *Lister) queryPage(ctx context.Context, p quorum.Plan, l List, b bucket.Entry, count int, out *Result) (more bool, err error) {
	pending, err := ls.queryPending(ctx, p, l, &b, out.Next) // before the entries, as in a listing
	if err != nil {
		return false, err
	}
	candidates, more, err := ls.fetchMerged(ctx, p, l, b, count, out.Next, pending)
	if err != nil {
		return false, err
	}
	for len(candidates) > 0 {
		batch := candidates[:min(len(candidates), max(l.Limit-len(out.Keys), minCheckedRows))]
		rows, err := ls.checkCandidates(ctx, &l, &b, batch)
		if err != nil {
			return false, err
		}
		for i := range rows {
			if out.Next, candidates = candidates[0].Name, candidates[1:]; !rows[i].IsAbsent() {
				out.Keys = append(out.Keys, rows[i])
			}
			if len(out.Keys) == l.Limit {
				return more || len(candidates) > 0, nil
			}
		}
		if len(rows) < len(batch) || (l.isLate() && len(candidates) > 0) {
			return true, nil
		}
	}
	return more, nil
}

// checkCandidates returns a row for each of the first candidates, which is absent unless the key's merged record shows the value.
// It leaves out the last candidates if the page's time is up, but never the first.
//
// Replicas that hold the same record have already decided that. In a linearizable bucket they can only rule a row out, because
// equal records do not prove a commit. All other keys are read, in one round if possible.
func (ls *Lister) checkCandidates(ctx context.Context, l *List, b *bucket.Entry, candidates []MergedName) ([]ListedKey, error) {
	rows, matches := make([]ListedKey, len(candidates)), make([]Match, len(candidates))
	var undecided []int
	var names []string
	for i := range candidates {
		m := candidates[i]
		matches[i].index = l.definition
		matches[i].value, m.Name, _ = index.SplitPosition(m.Name)
		rows[i] = ListedKey{Name: m.Name, Size: m.Size, Match: &matches[i]}
		if m.Agreed && (!b.HasHomes || m.IsAbsent()) {
			rows[i].Presence, rows[i].Read = m.Presence, ls.readListed(ctx, l, b, &m)
		} else {
			undecided, names = append(undecided, i), append(names, m.Name)
		}
	}
	if len(names) == 0 {
		return rows, nil
	}
	var reads errgroup.Group
	reads.SetLimit(maxDocumentReads)
	for j, got := range ls.reader.GetPage(ctx, l.Options, l.Bucket, names) {
		row := &rows[undecided[j]]
		if got != nil && !slices.ContainsFunc(got.Values, func(v read.Value) bool { return v.Value.External }) {
			row.confirm(got)
			continue
		}
		if undecided[j] > 0 && l.isLate() {
			rows = rows[:undecided[j]]
			break
		}
		reads.Go(func() error {
			got, err := ls.reader.Get(ctx, read.Get{Options: l.Options, Key: kv.Key{Bucket: l.Bucket, Name: row.Name}})
			row.confirm(&got)
			return err
		})
	}
	return rows, reads.Wait()
}

// maxDocumentReads limits how many keys a query reads at a time with their large values, and thereby its memory.
const maxDocumentReads = 8

// confirm makes k a row if the read of its key shows its value. It drops the data of large values, as [ListedKey.Read] requires.
func (k *ListedKey) confirm(got *read.GetResult) {
	if !k.Match.IsShownBy(got) {
		return
	}
	k.Values, k.Read, k.Size = len(got.Values), got, 0
	for i := range got.Values {
		v := &got.Values[i]
		if k.Size += int(v.Value.Length); v.Value.External {
			v.Data = nil
		}
	}
}

// queryPending is [Lister.listPending] for a query. The pending values have no entries yet, so it reads their keys.
func (ls *Lister) queryPending(ctx context.Context, p quorum.Plan, l List, b *bucket.Entry, after string) (message.ListReply, error) {
	keys, err := ls.listPending(ctx, p, List{Options: l.Options, Bucket: l.Bucket, Prefix: l.Prefix}, b, "")
	if err != nil || len(keys.Names) == 0 {
		return keys, err
	}
	wanted, found := l.selectNames(after), make([][]message.NameState, len(keys.Names))
	wanted.Prefix = "" // it applies to names, and not to positions
	var reads errgroup.Group
	reads.SetLimit(maxDocumentReads)
	for i, key := range keys.Names {
		reads.Go(func() error {
			got, err := ls.reader.Get(ctx, read.Get{Options: l.Options, Key: kv.Key{Bucket: l.Bucket, Name: key.Name}})
			for _, document := range got.Values {
				values, _ := l.definition.Extract(document.Data) // a document beyond the limits is not indexed
				for _, v := range values {
					if state := (message.NameState{Name: index.Position(v, key.Name), Presence: key.Presence}); wanted.Covers(state.Name) {
						found[i] = append(found[i], state)
					}
				}
			}
			return err
		})
	}
	err = reads.Wait()
	all := slices.Concat(found...)
	slices.SortFunc(all, func(a, b message.NameState) int { return message.CompareNames(a.Name, b.Name, l.Reverse) })
	return message.ListReply{Names: slices.Compact(all)}, err
}
