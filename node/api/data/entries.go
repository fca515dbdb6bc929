package data

import (
	"context"
	"sync"
	"time"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/internal/base/jsontext"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/httpd"
	"github.com/starling-kv/starling/vclock"
)

// maxEntryPageBytes is the size after which a page of entries ends. Its last entry may exceed it.
const maxEntryPageBytes = 4 << 20

// listEntry is one key of a listing that includes metadata or values.
type listEntry struct {
	Key     jsontext.Text `json:"key"`
	Holds   []string      `json:"holds,omitempty"`   // the types of the key's collections
	Expires string        `json:"expires,omitempty"` // when the whole key expires
	ETag    string        `json:"etag,omitempty"`    // as in the header ETag, with its quotes
	Context string        `json:"context,omitempty"`

	values []coordinator.Value
	err    error
}

// An entryPage reads the keys that a listing has found. Each is an ordinary read, so it works with nodes of any release.
type entryPage struct {
	service *Service
	params  listParams
	keyring *vclock.Keyring
	budget  *batchBudget
	size    int // of the entries so far, in bytes
}

// respondEntries responds with the entries of the first keys in found. The page ends early if it is full, or once half of
// the timeout has passed.
func (p *entryPage) respondEntries(found coordinator.ListResult, timeout time.Duration) error {
	if p.keyring == nil {
		return httpd.NotReady("this node has not joined a cluster yet: try another node, or see /readyz?verbose")
	}
	ctx, cancel := p.budget.x.WithTimeout(timeout)
	defer cancel()
	page := listPage{Keys: []jsontext.Text{}, Next: jsontext.Text(found.Next)}
	var entries []listEntry
	for rest, begun := found.Keys, time.Now(); len(rest) > 0; {
		read := p.readEntries(ctx, rest[:min(len(rest), batchConcurrency)])
		for _, e := range read {
			if e.err != nil {
				return e.err
			}
			if p.isStillListed(&e) {
				entries, page.Keys = append(entries, e), append(page.Keys, e.Key)
			}
		}
		if rest = rest[len(read):]; len(rest) > 0 && (p.size >= maxEntryPageBytes || time.Since(begun) > timeout/2) {
			page.Next = read[len(read)-1].Key
			break
		}
	}
	if err := (&batchShare{budget: p.budget}).Reserve(p.size - p.budget.held); err != nil { // for the names
		return err
	}
	page.Unread = p.params.Sweep.Unread()
	return p.budget.respondJSON(len(entries), func(w *jsonWriter) {
		w.writeFields("{", page)
		w.writeArray(`,"entries":`, len(entries), func(i int) {
			w.writeFields("{", &entries[i])
			w.writeValues(entries[i].values, p.params.withData)
			w.writeRaw("}")
		})
		w.writeRaw("}\n")
	})
}

// isStillListed reports whether a key belongs on the page, although it may have changed since the listing found it.
func (p *entryPage) isStillListed(e *listEntry) bool {
	if p.params.Siblings {
		return len(e.values) > 1
	}
	return len(e.values)+len(e.Holds) > 0
}

// readEntries concurrently reads as many of the keys as fit on the page, and at least one. A first read returns only
// small values and the lengths of the others, so that no large value is fetched in vain.
func (p *entryPage) readEntries(ctx context.Context, keys []coordinator.ListedKey) []listEntry {
	entries := make([]listEntry, len(keys))
	var reads sync.WaitGroup
	for i := range keys {
		reads.Go(func() { entries[i] = p.readEntry(ctx, keys[i], false) })
	}
	reads.Wait()
	defer reads.Wait()
	for i := range keys {
		missing := 0
		for _, v := range entries[i].values {
			if v.Value.External && p.params.withData {
				missing += int(v.Value.Length)
			}
		}
		if p.size += 2*len(keys[i].Name) + measureValues(entries[i].values) + missing; missing > 0 {
			reads.Go(func() { entries[i] = p.readEntry(ctx, keys[i], true) })
		}
		if p.size >= maxEntryPageBytes {
			return entries[:i+1]
		}
	}
	return entries
}

func (p *entryPage) readEntry(ctx context.Context, listed coordinator.ListedKey, withLarge bool) (e listEntry) {
	_ = p.params.Sweep.Run(p.params.Options, func(o coordinator.Options) error { // the entry holds the error
		e = p.readEntryWith(ctx, o, listed, withLarge)
		return e.err
	})
	return e
}

func (p *entryPage) readEntryWith(ctx context.Context, o coordinator.Options, listed coordinator.ListedKey, withLarge bool) listEntry {
	s, c := p.service, call{key: kv.Key{Bucket: p.params.Bucket, Name: listed.Name}, keyring: p.keyring}
	got, err := s.readWithin(ctx, p.budget, coordinator.Get{Options: o, Key: c.key, NoValues: !withLarge})
	e := listEntry{
		Key: jsontext.Text(listed.Name), Expires: formatExpiry(findLastToExpire(got.Values)), ETag: formatETag(got.ETag),
		Context: c.sealToken(got.Token), values: got.Values, err: err,
	}
	for _, kind := range kv.CollectionKinds() {
		if listed.Has(kind) {
			e.Holds = append(e.Holds, kind.String())
		}
	}
	if err == nil && len(e.Holds) > 0 && len(e.values) == 0 { // no value shows the key's expiry
		var state coordinator.QueryResult
		state, e.err = s.KV.Query(ctx, coordinator.Query{Options: o, Key: c.key, NoValues: true})
		e.Expires = formatExpiry(kv.Sibling{Expires: WallExpiry(s.Clock, state.Expiry)})
	}
	return e
}
