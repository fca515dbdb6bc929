package data

import (
	"cmp"
	"context"
	"slices"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/coordinator/scan"
	"github.com/starling-kv/starling/internal/base/jsontext"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/httpd"
	"github.com/starling-kv/starling/vclock"
)

// listEntry is one key of a listing that includes metadata or values.
type listEntry struct {
	Key     jsontext.Text `json:"key"`
	Holds   []string      `json:"holds,omitempty"`   // the types of the key's collections
	Expires string        `json:"expires,omitempty"` // when the whole key expires
	ETag    string        `json:"etag,omitempty"`    // as in the header ETag, with its quotes
	Context string        `json:"context,omitempty"`

	values []coordinator.Value
	size   int // in the response, in bytes
}

// listEntries responds with one page of a bucket's keys, and their metadata or values.
func (s *Service) listEntries(x *httpd.Exchange, l coordinator.List) error {
	keyring := s.Keyring()
	if keyring == nil {
		return httpd.NotReady("this node has not joined a cluster yet: try another node, or see /readyz?verbose")
	}
	ctx, cancel := x.WithTimeout(cmp.Or(l.Timeout, s.Timeout))
	defer cancel()
	request := scan.Request{List: l, Memory: x, TakeRate: x.Visitor().TakeSpare}
	found, err := scan.Read(ctx, s.KV, request, func(ctx context.Context, k *scan.Key) (listEntry, error) {
		return s.readEntry(ctx, l.Bucket, k, keyring)
	})
	if err != nil {
		return err
	}
	entries := slices.DeleteFunc(found.Keys, func(e listEntry) bool { // a key may have changed since it was listed
		return len(e.values)+len(e.Holds) == 0 || (l.Siblings && len(e.values) < 2)
	})
	page := listPage{Keys: make([]jsontext.Text, len(entries)), Next: jsontext.Text(found.Next), Unread: l.Sweep.Unread()}
	budget := &batchBudget{x: x, server: s.Server}
	for i := range entries {
		page.Keys[i], budget.held = entries[i].Key, budget.held+entries[i].size
	}
	return budget.respondJSON(len(entries), func(w *jsonWriter) {
		w.openObject(page)
		w.writeArray(`,"entries":`, len(entries), func(i int) {
			w.openObject(&entries[i])
			w.writeValues(entries[i].values, l.Detail == coordinator.DetailValues)
			w.writeRaw("}")
		})
		w.writeRaw("}\n")
	})
}

func (s *Service) readEntry(ctx context.Context, bucket string, k *scan.Key, keyring *vclock.Keyring) (listEntry, error) {
	got, err := k.Get(ctx)
	if err != nil {
		return listEntry{}, err
	}
	s.convertToWallTime(got.Values)
	c := call{key: kv.Key{Bucket: bucket, Name: k.Name}, keyring: keyring}
	e := listEntry{
		Key: jsontext.Text(k.Name), Expires: formatExpiry(findLastToExpire(got.Values)), ETag: formatETag(got.ETag),
		Context: c.sealToken(got.Token), values: got.Values, size: 2*len(k.Name) + measureValues(got.Values),
	}
	for _, kind := range kv.CollectionKinds() {
		if k.Has(kind) {
			e.Holds = append(e.Holds, kind.String())
		}
	}
	if len(e.Holds) > 0 && len(e.values) == 0 { // no value shows the key's expiry
		state, err := s.KV.Query(ctx, coordinator.Query{Options: k.Options, Key: c.key, NoValues: true})
		if err != nil {
			return e, err
		}
		e.Expires = formatExpiry(kv.Sibling{Expires: WallExpiry(s.Clock, state.KeyExpiry)})
	}
	return e, k.Keep(e.size)
}
