package transfer

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"sync/atomic"
	"time"

	"github.com/valyala/fasthttp"
	"golang.org/x/sync/errgroup"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/exportfile"
	"github.com/starling-kv/starling/internal/jsontext"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/data"
	"github.com/starling-kv/starling/node/api/httpd"
	"github.com/starling-kv/starling/node/api/parse"
	"github.com/starling-kv/starling/node/api/schema"
)

// importConcurrency is how many keys of one request are written concurrently.
const importConcurrency = 32

// importParams has the number of the body's first line in its file, for error messages.
var importParams = []parse.Param[int]{{Name: "line", Set: func(n *int, v string) (err error) {
	if *n, err = strconv.Atoi(v); err != nil || *n < 1 {
		return httpd.BadRequest("give a line number of 1 or more")
	}
	return nil
}}}

// numberedLine is a line with its number in the file.
type numberedLine struct {
	*exportfile.Line

	number int
}

// importer writes the lines of one request to a bucket.
type importer struct {
	*Service

	options       coordinator.Options
	name          string
	bucket        bucket.Entry
	keys, expired atomic.Int64
}

// serveImport handles POST /import/{bucket}. It writes nothing if any line is invalid.
func (s *Service) serveImport(x *httpd.Exchange) error {
	name, err := parseBucket(x.Path)
	if err != nil {
		return err
	}
	first, err := parse.Query(x.Query, importParams)
	if err != nil {
		return err
	}
	if x.ContentLength() > exportfile.MaxLineBytes {
		return httpd.TooLarge(fmt.Sprintf("the body is larger than %d MiB: send several requests", exportfile.MaxLineBytes>>20))
	}
	body, err := x.ReadBody(exportfile.MaxLineBytes)
	if err != nil {
		return err
	}
	count := countLines(body)
	if count > schema.MaxImportLines {
		return httpd.TooLarge(fmt.Sprintf("the body has more than %d lines: send several requests", schema.MaxImportLines))
	}
	// The time limit includes the wait, because a client that has lost the response retries once that limit has passed.
	ctx, cancel := x.WithTimeout(schema.TransferTimeout)
	defer cancel()
	if err := x.AwaitKeys(count, schema.TransferTimeout/2); err != nil {
		return err
	}
	if _, err := s.Server.Enter(x.User(), 0); err != nil {
		return err
	}
	defer x.Leave()
	im := &importer{Service: s, name: name}
	im.bucket, _ = s.Buckets().Get(name)
	byKey, err := im.parseLines(body, max(1, first))
	if err != nil {
		return err
	}
	x.Attempted = true
	// A failure does not cancel the other keys, because that could leave them partly written.
	var all errgroup.Group
	all.SetLimit(importConcurrency)
	for _, lines := range byKey {
		all.Go(func() error { return im.importKey(ctx, lines) })
	}
	if err := all.Wait(); err != nil {
		return err
	}
	x.RespondJSON(fasthttp.StatusOK, schema.ImportResult{Keys: int(im.keys.Load()), Expired: int(im.expired.Load())})
	return nil
}

// countLines returns the number of lines that are not blank.
func countLines(body []byte) (count int) {
	for text := range bytes.Lines(body) {
		if len(bytes.TrimSpace(text)) > 0 {
			count++
		}
	}
	return count
}

// parseLines validates the lines of a request, and groups them by key.
func (im *importer) parseLines(body []byte, number int) (map[jsontext.Text][]numberedLine, error) {
	byKey := map[jsontext.Text][]numberedLine{}
	for text := range bytes.Lines(body) {
		if text = bytes.TrimSpace(text); len(text) > 0 {
			line, err := exportfile.ParseLine(text)
			if err == nil {
				err = im.checkFits(line)
			}
			if err != nil {
				return nil, httpd.BadRequest(fmt.Sprintf("line %d: %v", number, err))
			}
			byKey[line.Key] = append(byKey[line.Key], numberedLine{line, number})
		}
		number++
	}
	return byKey, nil
}

// checkFits returns an error if the bucket cannot hold the line. It runs before the key's old data is removed.
func (im *importer) checkFits(l *exportfile.Line) error {
	largestValue := measureLine(l)
	switch limit := cmp.Or(im.bucket.MaxValue, im.Server.Limits().ValueBytes); {
	case largestValue > limit:
		return fmt.Errorf("a value has %d bytes, but the limit is %d (key %.100q): raise the bucket's max_value, or --max-value on the nodes",
			largestValue, limit, string(l.Key))
	case l.IsQueue() && !im.bucket.HasHomes:
		return fmt.Errorf("lists and streams need a linearizable bucket: run starling bucket set %s --home", im.name)
	case len(l.Values) > 1:
		return im.checkSiblings(l.Values)
	}
	return nil
}

// measureLine returns the size of a line's largest value.
func measureLine(l *exportfile.Line) (largestValue int) {
	var values []exportfile.Data
	for _, v := range l.Values {
		values = append(values, *v.Data)
	}
	if l.List != nil {
		values = l.List.Elements
	}
	if l.Stream != nil {
		for _, e := range l.Stream.Entries {
			values = append(values, e.Fields...)
		}
	}
	for _, v := range values {
		largestValue = max(largestValue, len(v))
	}
	ops, _ := l.ItemOps() // ParseLine has checked the items
	for _, op := range ops {
		largestValue = max(largestValue, len(op.Value))
	}
	return largestValue
}

func (im *importer) checkSiblings(values []exportfile.Value) error {
	size := 0
	for _, v := range values {
		size += len(*v.Data)
	}
	exceedsMaxTTL := func(v exportfile.Value) bool {
		return im.convertExpiry(v.Expires) > im.Clock.EndAfter(coordinator.MaxTTL)
	}
	switch most := cmp.Or(im.bucket.MaxSiblings, coordinator.SiblingsMax); {
	case im.bucket.Policy() == bucket.LWW:
		return fmt.Errorf("the key has siblings, but bucket %s has policy=lww: choose another bucket, or keep one value", im.name)
	case len(values) > most:
		return fmt.Errorf("the key has more than the %d siblings that bucket %s allows: raise max_siblings, or remove some", most, im.name)
	case size > coordinator.ObjectBytes:
		return fmt.Errorf("the key's siblings exceed %d MiB in total: remove some", coordinator.ObjectBytes>>20)
	case !haveSameExpiry(values) && slices.ContainsFunc(values[1:], exceedsMaxTTL):
		return errors.New(`a sibling expires in more than 10 years: shorten its "expires", or give all siblings the same one`)
	}
	return nil
}

func haveSameExpiry(values []exportfile.Value) bool {
	return !slices.ContainsFunc(values, func(v exportfile.Value) bool { return !v.Expires.Equal(values[0].Expires) })
}

func (im *importer) importKey(ctx context.Context, lines []numberedLine) error {
	key := kv.Key{Bucket: im.name, Name: string(lines[0].Key)}
	for _, l := range lines {
		if err := im.importLine(ctx, key, l.Line); err != nil {
			err = addSubject(fmt.Sprintf("line %d: %v", l.number, key), err)
			if e, ok := errors.AsType[*kv.Error](err); ok { // addSubject has made a copy
				e.Outcome = kv.Unknown // this write may not have been applied, but others of the request may have been
			}
			return err
		}
	}
	return nil
}

// convertExpiry converts a time in a file to an expiry on the cluster's clock. The zero time becomes 0.
func (im *importer) convertExpiry(t time.Time) int64 {
	return min(im.Clock.EndAt(exportfile.MillisOf(t)), data.LatestExpiry)
}

func (im *importer) hasPassed(t time.Time) bool {
	return !t.IsZero() && im.convertExpiry(t) <= im.Clock.EndAfter(0)
}

func (im *importer) importLine(ctx context.Context, key kv.Key, l *exportfile.Line) error {
	l.Values = slices.DeleteFunc(l.Values, func(v exportfile.Value) bool { return im.hasPassed(v.Expires) })
	isValue := l.Type == exportfile.TypeValue
	if isValue && len(l.Values) == 0 || im.hasPassed(l.Expires) {
		if l.Part == 0 {
			im.expired.Add(1)
		}
		return nil
	}
	if l.Part == 0 {
		if im.CheckQuota != nil { // the quota would allow the removal below, and then refuse the replacement
			if err := im.CheckQuota(im.name); err != nil {
				return err
			}
		}
		im.keys.Add(1)
		// A new value replaces the old one atomically, so readers never find the key missing.
		if err := im.clearKey(ctx, key, !isValue); err != nil {
			return err
		}
	}
	if isValue {
		return im.writeValues(ctx, key, l.Values)
	}
	err := im.writeCollection(ctx, key, l)
	if im.hasPassed(l.Expires) { // items that were written after the expiry would stay forever
		return im.clearKey(ctx, key, true)
	}
	return err
}

// clearKey removes a key's collections and, if withValue is set, its values.
func (im *importer) clearKey(ctx context.Context, key kv.Key, withValue bool) error {
	kinds := kv.CollectionKinds()
	if withValue {
		kinds = append(kinds, 0)
	}
	_, err := im.KV.Clear(ctx, coordinator.Mutation{Key: key}, kinds...)
	return err
}

// applyOps changes a key atomically. The file alone determines expiries, so the bucket's default TTL does not apply.
func (im *importer) applyOps(ctx context.Context, key kv.Key, ops ...coordinator.Op) error {
	_, err := im.KV.Mutate(ctx, coordinator.Mutation{Options: im.options, Key: key, Ops: ops, NoDefaultTTL: true})
	return err
}

// writeValues replaces all of a key's values with the first of the given ones, and adds the rest as siblings.
// Repeating it therefore duplicates nothing.
func (im *importer) writeValues(ctx context.Context, key kv.Key, values []exportfile.Value) error {
	for i, v := range values {
		op := coordinator.Op{
			Verb: coordinator.VerbSet, Value: []byte(*v.Data), ContentType: string(v.ContentType), Meta: convertMeta(v),
			Ends: im.convertExpiry(v.Expires),
		}
		var err error
		if i == 0 {
			err = im.applyOps(ctx, key, op)
		} else {
			err = im.addSibling(ctx, key, op)
		}
		if err != nil {
			return err
		}
	}
	// Two cases need an expiry on the whole key. It keeps a later write from applying the bucket's default TTL to
	// a key that never expires. And it is exact, whereas each added sibling has received only a duration.
	expires := values[0].Expires
	if haveSameExpiry(values) && (expires.IsZero() && im.bucket.TTL != 0 || !expires.IsZero() && len(values) > 1) {
		return im.expireKey(ctx, key, expires)
	}
	return nil
}

func (im *importer) addSibling(ctx context.Context, key kv.Key, op coordinator.Op) error {
	p := coordinator.Put{Options: im.options, Key: key, Value: op.Value, ContentType: op.ContentType, Meta: op.Meta, NoDefaultTTL: true}
	if op.Ends != 0 {
		millis := min(op.Ends-im.Clock.EndAfter(0), coordinator.MaxTTL.Milliseconds())
		p.TTL = max(coordinator.MinTTL, time.Duration(millis)*time.Millisecond)
	}
	_, err := im.KV.Put(ctx, p)
	return err
}

// expireKey sets the expiry of a key, which overrides the TTLs of its values. The zero time means never.
func (im *importer) expireKey(ctx context.Context, key kv.Key, t time.Time) error {
	return im.applyOps(ctx, key, coordinator.Op{Verb: coordinator.VerbExpire, Ends: im.convertExpiry(t)})
}

func convertMeta(v exportfile.Value) (meta []kv.Meta) {
	for name, text := range v.Meta {
		meta = append(meta, kv.Meta{Name: name, Value: string(text)})
	}
	if v.ContentEncoding != "" {
		meta = append(meta, kv.Meta{Name: fasthttp.HeaderContentEncoding, Value: string(v.ContentEncoding)})
	}
	slices.SortFunc(meta, kv.CompareMeta)
	return meta
}

// writeCollection adds the items of a line to a key, and sets the key's expiry.
func (im *importer) writeCollection(ctx context.Context, key kv.Key, l *exportfile.Line) (err error) {
	if l.IsQueue() {
		err = im.Queues.ImportQueue(ctx, key, l)
	} else {
		err = im.writeItems(ctx, key, l)
	}
	if err != nil || l.Expires.IsZero() && im.bucket.TTL == 0 {
		return err
	}
	// If an earlier line has written values, they determine the key's expiry. Setting it again would override
	// the TTLs of the individual siblings.
	if l.Part > 0 {
		got, err := im.KV.Query(ctx, coordinator.Query{Key: key, NoValues: true})
		if err != nil || got.Own.Exists && (got.Expiry != 0 || l.Expires.IsZero()) {
			return err
		}
	}
	return im.expireKey(ctx, key, l.Expires)
}

func (im *importer) writeItems(ctx context.Context, key kv.Key, l *exportfile.Line) error {
	ops, err := l.ItemOps()
	for err == nil && len(ops) > 0 {
		n, size := 1, ops[0].Size()
		for ; n < min(len(ops), coordinator.MaxOps) && size+ops[n].Size() <= coordinator.MaxMutationBytes; n++ {
			size += ops[n].Size()
		}
		ops, err = ops[n:], im.applyOps(ctx, key, ops[:n:n]...)
	}
	return err
}
