package admin

import (
	"context"
	"fmt"
	"strconv"
	"strings"
	"time"

	"github.com/valyala/fasthttp"

	"github.com/starling-kv/starling/internal/recovery/quarantine"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/kv/kvjson"
	"github.com/starling-kv/starling/node/api/httpd"
	"github.com/starling-kv/starling/node/api/parse"
	"github.com/starling-kv/starling/node/api/schema"
)

// The default and the largest number of records in a page of /quarantine.
const (
	defaultPageSize = 100
	maxPageSize     = 1000
)

// formatItem returns the kind and the percent-encoded name of the collection item that key identifies. Both
// are empty if key does not identify an item.
func formatItem(key kv.Key) (kind, item string) {
	if key.Kind == 0 {
		return "", ""
	}
	return key.Kind.String(), kv.EscapeName(key.Item)
}

// The query parameters that select a collection item of the key in the path. Their values appear in the
// response to /quarantine.
const (
	paramItemKind = "item_kind"
	paramItem     = "item"
)

type itemParams struct{ kind, item string }

// recordKey returns the key of the record that the request selects: the given key or, if the query parameters
// name one of its collection items, that item.
func (p *itemParams) recordKey(own kv.Key) (kv.Key, error) {
	if p.kind == "" && p.item == "" {
		return own, nil
	}
	key, err := itemKey(own, p.kind, p.item)
	if err != nil {
		return key, httpd.BadRequest(fmt.Sprintf("parameters %s and %s: %v: give both, as listed by /quarantine", paramItemKind, paramItem, err))
	}
	return key, nil
}

type quarantineParams struct {
	after kv.Slot
	limit int
}

var knownQuarantineParams = []parse.Param[quarantineParams]{
	{Name: paramAfter, Set: func(p *quarantineParams, v string) (err error) { p.after, err = parseCursor(v); return err }},
	{Name: paramLimit, Set: func(p *quarantineParams, v string) (err error) {
		if p.limit, err = strconv.Atoi(v); err != nil || p.limit < 1 || p.limit > maxPageSize {
			return fmt.Errorf("%q: use 1 to %d records", v, maxPageSize)
		}
		return nil
	}},
}

// listQuarantine responds with one page of this node's quarantined records.
func (s *Service) listQuarantine(x *httpd.Exchange) error {
	p, err := parse.Query(x.Query, knownQuarantineParams)
	if err != nil {
		return err
	}
	if p.limit == 0 {
		p.limit = defaultPageSize
	}
	state := s.Repairs.Repairs()
	ctx, cancel := x.WithTimeout(inspectTimeout)
	defer cancel()
	records, more, err := s.Repairs.Quarantine(ctx, p.after, p.limit)
	if err != nil {
		return err
	}
	page := schema.QuarantinePage{Node: state.Node, Total: state.Quarantined, Records: make([]schema.QuarantinedRecord, len(records))}
	for i, r := range records {
		page.Records[i] = newQuarantinedRecord(r)
	}
	if more && len(records) > 0 {
		page.Next = formatCursor(records[len(records)-1].Slot)
	}
	x.RespondJSON(fasthttp.StatusOK, page)
	return nil
}

func newQuarantinedRecord(q quarantine.Entry) schema.QuarantinedRecord {
	out := schema.QuarantinedRecord{
		Bucket: q.Key.Bucket, Key: kv.EscapeName(q.Key.Name), Partition: int(q.Partition), Why: string(q.Reason), Hash: q.Record.Hash(),
		Siblings: make([]schema.QuarantinedSibling, len(q.Record.Live)),
	}
	out.ItemKind, out.Item = formatItem(q.Key)
	if !q.Since.IsZero() {
		at := q.Since.UTC()
		out.Since = &at
	}
	for i, v := range q.Record.Live {
		out.Siblings[i] = newQuarantinedSibling(v)
	}
	return out
}

func newQuarantinedSibling(v kv.Version) schema.QuarantinedSibling {
	return schema.QuarantinedSibling{
		Dot: v.Dot.String(), Kind: kvjson.KindName(v.Value.Kind), Modified: v.Value.Stamp.Time().UTC(),
		Length: v.Value.Length, Checksum: formatChecksum(v.Value.Checksum),
	}
}

// formatCursor formats a position in the list of quarantined records, for the paging parameter "after". The
// format is partition/bucket/key, with the key percent-encoded. For a collection item, ?kind/item follows.
func formatCursor(at kv.Slot) string {
	place := strconv.Itoa(int(at.Partition)) + "/" + at.Key.Bucket + "/" + kv.EscapeName(at.Key.Name)
	if at.Key.Kind != 0 {
		place += "?" + at.Key.Kind.String() + "/" + kv.EscapeName(at.Key.Item)
	}
	return place
}

func parseCursor(v string) (kv.Slot, error) {
	if v == "" { // the first page, as on the other routes with paging
		return kv.Slot{}, nil
	}
	number, path, _ := strings.Cut(v, "/")
	partition, err := strconv.ParseUint(number, 10, 16)
	if err != nil {
		return kv.Slot{}, fmt.Errorf("%q: use the \"next\" of the previous page", v)
	}
	path, item, isItem := strings.Cut(path, "?")
	key, err := parse.Key([]byte(path))
	if err == nil && isItem {
		kind, name, _ := strings.Cut(item, "/")
		if name, err = parse.Unescape(name); err == nil {
			key, err = itemKey(key, kind, name)
		}
	}
	return kv.Slot{Target: kv.Quarantine, Partition: uint16(partition), Key: key}, err
}

// itemKey returns the record key of a collection item, given the names of its kind and of the item.
func itemKey(key kv.Key, kind, item string) (kv.Key, error) {
	k, err := kv.ParseItemKind(kind)
	if err != nil {
		return kv.Key{}, err
	}
	key = key.Of(k, item)
	return key, key.CheckItem()
}

// resolveTimeout limits restoring or discarding one quarantined record with all its values.
const resolveTimeout = 30 * time.Second

// resolveParams are the query parameters of /quarantine/restore/ and /quarantine/discard/.
type resolveParams struct {
	itemParams

	hash string
}

var knownResolveParams = []parse.Param[resolveParams]{
	{Name: "hash", Set: func(p *resolveParams, v string) error {
		if len(v) != 16 {
			return fmt.Errorf("%q: use the record's hash, as listed by /quarantine", v)
		}
		p.hash = v
		return nil
	}},
	{Name: paramItemKind, Set: func(p *resolveParams, v string) error { p.kind = v; return nil }},
	{Name: paramItem, Set: func(p *resolveParams, v string) error { p.item = v; return nil }},
}

// resolveFunc is either [Repairs.Restore] or [Repairs.Discard].
type resolveFunc func(ctx context.Context, key kv.Key, hash string) (quarantine.Outcome, error)

// restoreQuarantined writes the values of a quarantined record to the cluster again.
func (s *Service) restoreQuarantined(x *httpd.Exchange) error {
	return s.resolveQuarantined(x, s.Repairs.Restore)
}

// discardQuarantined deletes a record from the quarantine.
func (s *Service) discardQuarantined(x *httpd.Exchange) error {
	return s.resolveQuarantined(x, s.Repairs.Discard)
}

// resolveQuarantined restores or discards a quarantined record. The request must give the record's hash, so
// that it cannot affect a different record than the operator has seen.
func (s *Service) resolveQuarantined(x *httpd.Exchange, do resolveFunc) error {
	key, err := parse.Key(x.Path)
	if err != nil {
		return err
	}
	p, err := parse.Query(x.Query, knownResolveParams)
	if err == nil && p.hash == "" {
		err = httpd.BadRequest("missing parameter hash: give the record's hash, as listed by /quarantine")
	}
	if err == nil {
		key, err = p.recordKey(key)
	}
	if err != nil {
		return err
	}
	ctx, cancel := x.WithTimeout(resolveTimeout)
	defer cancel()
	done, err := do(ctx, key, p.hash)
	if err != nil {
		return err
	}
	out := schema.QuarantineResult{
		Node: s.Inspector.Cluster().Node, Bucket: key.Bucket, Key: kv.EscapeName(key.Name), Hash: p.hash, Removed: done.Removed,
		Siblings: make([]schema.SiblingResult, len(done.Results)),
	}
	out.ItemKind, out.Item = formatItem(key)
	for i, v := range done.Record.Live {
		out.Siblings[i] = schema.SiblingResult{QuarantinedSibling: newQuarantinedSibling(v), Became: string(done.Results[i])}
	}
	x.RespondJSON(fasthttp.StatusOK, out)
	return nil
}
