//go:build clients

package scenarios

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"iter"
	"maps"
	"math"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/starling-kv/starling/client"
)

// goDriver performs the operations of scenarios.txt with the Go client.
type goDriver struct {
	t         *testing.T
	bucket    string
	skew      atomic.Int64 // how many seconds the client's clock is ahead
	client    *client.Client
	session   *client.Session
	store     store // the client, or its current session
	nextEvent func() (client.Event, error, bool)
}

type store interface {
	Get(ctx context.Context, key client.Key, r client.Read) (client.Object, error)
	Put(ctx context.Context, key client.Key, v client.Value, w client.Write) (client.Written, error)
	Delete(ctx context.Context, key client.Key, w client.Write) (client.Written, error)
	Update(ctx context.Context, key client.Key, change func(client.Object) (client.Value, error), w client.Write) (client.Written, error)
	Patch(ctx context.Context, key client.Key, patch []byte, w client.Write) (client.Patched, error)
	Batch(ctx context.Context, requests []client.BatchRequest, b client.Batch) ([]client.BatchResult, error)
}

// step holds the arguments of all operations.
type step struct {
	Op, Bucket, Key, Value, Rival, Item, Prefix, Cursor, Token, Type, Index, JSON string

	Endpoints, Items []string
	Discovery, Home  bool
	Unique, PerGroup bool
	Patch            json.RawMessage
	Steering         *bool
	Skew, Deadline   int64
	Attempts         int
	Amount, TTL      int64
	MaxValue         uint32 `json:"max_value"`
	ByteRate         uint32 `json:"byte_rate"`
	NoOverrides      bool   `json:"no_overrides"`
	Meta, Fields     map[string]string
	Scores           map[string]float64
	Requests         []step
	Lanes            [][][2]json.RawMessage
	Options          struct {
		client.Write

		Prefix, After, Group string
		Equals, Start, End   bound
		Values               *bool
		Monotonic, Reverse   bool
		PageSize, Limit      int
		Min                  *float64
	}
}

// bound is a string or a number. Unlike in a plain any, an integer stays exact.
type bound struct{ value any }

func (b *bound) UnmarshalJSON(text []byte) error {
	if n, err := strconv.ParseInt(string(text), 10, 64); err == nil {
		b.value = n
		return nil
	}
	return json.Unmarshal(text, &b.value)
}

func (b *bound) toName() string {
	name, _ := b.value.(string)
	return name
}

var (
	toBinary   = strings.NewReplacer(binaryMark, "\xff").Replace
	fromBinary = strings.NewReplacer("\xff", binaryMark).Replace
)

func (s *step) toValue() client.Value {
	if s.Patch != nil {
		return client.Value{Data: s.Patch}
	}
	return client.Value{Data: []byte(toBinary(s.Value)), Meta: s.Meta, ContentType: s.Type}
}

func (s *step) toSpan() client.Span {
	return client.Span{After: s.Options.After, Limit: s.Options.Limit}
}

func (s *step) toTTL() time.Duration { return time.Duration(s.TTL) * time.Second }

func (d *goDriver) run(ctx context.Context, op, arguments string) (string, error) {
	s := &step{Op: op, Bucket: d.bucket}
	if err := decodeJSON(arguments, s); err != nil {
		return "", err
	}
	if s.Deadline > 0 {
		var cancel func()
		ctx, cancel = context.WithTimeout(ctx, time.Duration(s.Deadline)*time.Second)
		defer cancel()
	}
	result, err := d.perform(ctx, s, client.Key{Bucket: s.Bucket, Name: toBinary(s.Key)})
	if s.Deadline > 0 && errors.Is(err, context.DeadlineExceeded) {
		result = object{"error": "canceled"}
	} else if err != nil {
		result = describeError(err)
	}
	text, err := json.Marshal(result)
	return string(text), err
}

func (d *goDriver) perform(ctx context.Context, s *step, key client.Key) (object, error) {
	switch kind, _, _ := strings.Cut(s.Op, "."); kind {
	case "jump":
		d.skew.Store(s.Skew)
		return object{}, nil
	case "connect":
		d.skew.Store(s.Skew)
		return object{}, d.connect(s)
	case "token":
		d.client.SetToken(s.Token)
		return object{}, nil
	case "together":
		return d.runLanes(ctx, s.Lanes)
	case "session":
		return d.useSession(s), nil
	case "derive":
		derived, err := d.client.DeriveToken(ctx, client.Grant{
			Role: "write", Bucket: s.Bucket, Prefix: s.Prefix, TTL: s.toTTL(),
			MaxValue: s.MaxValue, ByteRate: s.ByteRate, NoOverrides: s.NoOverrides,
		})
		return object{"token": derived.Token, "hours": countHours(derived.Until)}, err
	case "keys", "entries", "query", "deletePrefix":
		return d.useListing(ctx, s)
	case "index":
		return d.useIndex(ctx, s)
	case "batch", "atomic":
		return d.sendBatch(ctx, s)
	case "watch":
		var stop func()
		d.nextEvent, stop = iter.Pull2(d.client.Watch(ctx, s.Bucket, client.Watch{Prefix: s.Prefix, Cursor: s.Cursor, Synced: true}))
		d.t.Cleanup(stop)
		return object{}, nil
	case "await":
		e, err, _ := d.nextEvent()
		result := describeObject(e.Key, e.Object)
		result["cursor"], result["deleted"] = e.Cursor, e.Deleted
		if e.Synced {
			result["type"] = "synced"
		}
		return result, err
	case "bucket":
		return d.useProperties(ctx, s)
	case "set":
		return useSet(ctx, s, d.client.Set(key))
	case "hash":
		return useHash(ctx, s, d.client.Hash(key))
	case "zset":
		return useSortedSet(ctx, s, d.client.ZSet(key))
	}
	return d.useValue(ctx, s, key)
}

func (d *goDriver) useListing(ctx context.Context, s *step) (object, error) {
	o := &s.Options
	list := client.List{
		Prefix: o.Prefix, Start: o.Start.toName(), End: o.End.toName(), Reverse: o.Reverse, After: o.After, Limit: o.Limit, Page: o.PageSize,
	}
	query := client.Query{
		Index: s.Index, Group: o.Group, Equals: o.Equals.value, Start: o.Start.value, End: o.End.value, Reverse: o.Reverse,
		Prefix: o.Prefix, After: o.After, Limit: o.Limit, Page: o.PageSize,
	}
	if o.Values != nil && !*o.Values {
		query.Detail = client.DetailKeys
	}
	deletion := client.PrefixDelete{After: o.After, Page: o.PageSize}
	describeKey := func(k client.Key) any { return fromBinary(k.Name) }
	describeEntry := func(e client.Entry) any { return describeObject(e.Key, e.Object) }
	switch s.Op {
	case "keys":
		return collectItems(d.client.List(ctx, s.Bucket, list), describeKey)
	case "keys.page":
		return describePage(describeKey)(d.client.ListPage(ctx, s.Bucket, list))
	case "entries":
		return collectItems(d.client.Scan(ctx, s.Bucket, list), describeEntry)
	case "entries.page":
		return describePage(describeEntry)(d.client.ScanPage(ctx, s.Bucket, list))
	case "query":
		return collectItems(d.client.Query(ctx, s.Bucket, query), describeEntry)
	case "query.page":
		return describePage(describeEntry)(d.client.QueryPage(ctx, s.Bucket, query))
	case "deletePrefix":
		return wrapResult(d.client.DeletePrefix(ctx, s.Bucket, s.Prefix, deletion))
	case "deletePrefix.page":
		done, err := d.client.DeletePrefixPage(ctx, s.Bucket, s.Prefix, deletion)
		return object{"count": done.Count, "next": describeCursor(done.Next)}, err
	}
	return nil, errors.ErrUnsupported
}

func (d *goDriver) useIndex(ctx context.Context, s *step) (object, error) {
	switch s.Op {
	case "index.create":
		index := client.Index{Name: s.Index, JSON: s.JSON, Type: client.IndexType(s.Type), PerGroup: s.PerGroup, Unique: s.Unique}
		return object{}, d.client.CreateIndex(ctx, s.Bucket, index)
	case "index.wait":
		return object{}, d.client.WaitForIndex(ctx, s.Bucket, s.Index)
	case "index.drop":
		return object{}, d.client.DropIndex(ctx, s.Bucket, s.Index)
	case "index.list":
		all, err := d.client.Indexes(ctx, s.Bucket)
		rows := [][]any{}
		for _, i := range all {
			rows = append(rows, []any{i.Name, i.JSON, i.Type, i.PerGroup, i.Unique, i.Ready, i.Progress, i.Skipped})
		}
		return wrapResult(rows, err)
	}
	return nil, errors.ErrUnsupported
}

// runLanes runs lists of operations concurrently.
func (d *goDriver) runLanes(ctx context.Context, lanes [][][2]json.RawMessage) (object, error) {
	results := make([][]json.RawMessage, len(lanes))
	var running errgroup.Group
	for i, lane := range lanes {
		running.Go(func() error {
			for _, call := range lane {
				result, err := d.run(ctx, strings.Trim(string(call[0]), `"`), string(call[1]))
				if err != nil {
					return err
				}
				results[i] = append(results[i], json.RawMessage(result))
			}
			return nil
		})
	}
	return object{"results": results}, running.Wait()
}

func (d *goDriver) connect(s *step) (err error) {
	config := client.Config{Attempts: s.Attempts, Token: s.Token, Discovery: client.DiscoveryOff}
	config.DisableSteering = s.Steering != nil && !*s.Steering
	config.Now = func() time.Time { return time.Now().Add(time.Duration(d.skew.Load()) * time.Second) }
	if strings.HasSuffix(d.bucket, "-nginx") { // like a browser, this transport uses HTTP/2 and accepts compression
		config.Transport = &http.Transport{ForceAttemptHTTP2: true}
	}
	if s.Discovery {
		config.Discovery = client.DiscoveryOn
	}
	if d.client, err = client.New(s.Endpoints, config); err == nil {
		d.store = d.client
		d.t.Cleanup(d.client.Close)
	}
	return err
}

func (d *goDriver) useSession(s *step) object {
	if s.Op == "session.token" {
		return object{"session": d.session.Token(), "advanced": d.session.Token() > s.Token}
	}
	d.session = d.client.Session(s.Token)
	d.store = d.session
	return object{}
}

func (d *goDriver) useValue(ctx context.Context, s *step, key client.Key) (object, error) {
	w := s.Options.Write
	switch s.Op {
	case "get":
		o, err := d.store.Get(ctx, key, client.Read{N: w.N, R: w.R, Monotonic: s.Options.Monotonic})
		if client.IsNotFound(err) {
			err = nil
		}
		return describeObject(key, o), err
	case "one":
		one, err := d.client.GetOne(ctx, key, client.Read{})
		return describeObject(key, client.Object{Siblings: []client.Sibling{one}}), err
	case "put":
		w.TTL = s.toTTL()
		return describeWritten(d.store.Put(ctx, key, s.toValue(), w))
	case "patch":
		done, err := d.store.Patch(ctx, key, s.Patch, w)
		return object{"document": string(done.Data), "etag": done.ETag}, err
	case "delete":
		done, err := d.store.Delete(ctx, key, w)
		if client.IsNotFound(err) {
			return object{"found": false}, nil
		}
		return object{"siblingCount": done.Siblings, "found": true}, err
	case "update":
		w.TTL = s.toTTL()
		return describeWritten(d.store.Update(ctx, key, func(o client.Object) (_ client.Value, err error) {
			if s.Rival != "" {
				_, err = d.client.Put(ctx, key, client.Value{Data: []byte(s.Rival)}, client.Write{Blind: true})
				s.Rival = ""
			}
			return client.Value{Data: []byte(toBinary(strings.Join(append(sortValues(o), s.Value), "+")))}, err
		}, w))
	case "expire":
		at, err := d.client.Expire(ctx, key, s.toTTL(), w)
		return object{"hours": countHours(at)}, err
	case "expires":
		at, err := d.client.Expires(ctx, key, client.Read{})
		return object{"hours": countHours(at)}, err
	case "counter.add":
		w.TTL = s.toTTL()
		return wrapResult(d.client.Counter(key).Add(ctx, s.Amount, w))
	case "counter.get":
		return wrapResult(d.client.Counter(key).Get(ctx, client.Read{}))
	}
	return nil, errors.ErrUnsupported
}

func (d *goDriver) useProperties(ctx context.Context, s *step) (object, error) {
	switch s.Op {
	case "bucket.set":
		return wrapResult(d.client.PutBucket(ctx, s.Bucket, client.Properties{TTL: s.toTTL(), Home: s.Home, MaxValue: int(s.MaxValue)}))
	case "bucket.get":
		b, err := d.client.Bucket(ctx, s.Bucket)
		if client.IsNotFound(err) {
			return object{}, nil
		}
		return wrapResult(object{"ttl": b.TTL.Seconds(), "home": b.Home, "max_value": b.MaxValue}, err)
	case "bucket.listed":
		all, err := d.client.Buckets(ctx)
		return wrapResult(slices.ContainsFunc(all, func(b client.Bucket) bool { return b.Name == s.Bucket }), err)
	case "bucket.delete":
		return wrapResult(d.client.DeleteBucket(ctx, s.Bucket, false))
	}
	return nil, errors.ErrUnsupported
}

func (d *goDriver) sendBatch(ctx context.Context, s *step) (object, error) {
	requests := make([]client.BatchRequest, len(s.Requests))
	for i := range requests {
		r := &s.Requests[i]
		requests[i] = client.BatchRequest{
			Op: client.BatchOp(r.Op), Key: client.Key{Bucket: s.Bucket, Name: r.Key}, Value: r.toValue(),
			Overwrite: r.Options.Overwrite, IfNoneMatch: r.Options.IfNoneMatch, IfMatch: r.Options.IfMatch, Create: r.Options.Create,
		}
	}
	results, err := d.store.Batch(ctx, requests, client.Batch{Atomic: s.Op == "atomic"})
	described := make([]object, len(results))
	for i, r := range results {
		if described[i] = describeObject(requests[i].Key, r.Object); r.Err != nil && !client.IsNotFound(r.Err) {
			described[i] = describeError(r.Err)
		}
	}
	return wrapResult(described, err)
}

func useSet(ctx context.Context, s *step, set client.Set) (object, error) {
	for i, item := range s.Items {
		s.Items[i] = toBinary(item)
	}
	describe := func(item string) any { return fromBinary(item) }
	switch s.Op {
	case "set.add":
		return wrapResult(set.Add(ctx, s.Items, client.Write{TTL: s.toTTL()}))
	case "set.remove":
		return wrapResult(set.Remove(ctx, s.Items, client.Write{TTL: s.toTTL()}))
	case "set.has":
		return wrapResult(set.Has(ctx, s.Item, client.Read{}))
	case "set.items":
		return collectItems(set.Items(ctx, s.toSpan(), client.Read{}), describe)
	case "set.page":
		return describePage(describe)(set.ItemsPage(ctx, s.toSpan(), client.Read{}))
	case "set.delete":
		return wrapResult(set.Delete(ctx, client.Write{}))
	}
	return nil, errors.ErrUnsupported
}

func useHash(ctx context.Context, s *step, hash client.Hash) (object, error) {
	fields := map[string]string{}
	switch s.Op {
	case "hash.set":
		for name, value := range s.Fields {
			fields[toBinary(name)] = toBinary(value)
		}
		return wrapResult(hash.Set(ctx, fields, client.Write{TTL: s.toTTL()}))
	case "hash.add":
		return wrapResult(hash.Add(ctx, s.Item, s.Amount, client.Write{TTL: s.toTTL()}))
	case "hash.get":
		value, err := hash.Get(ctx, s.Item, client.Read{})
		if client.IsNotFound(err) {
			return object{}, nil
		}
		return wrapResult(fromBinary(value), err)
	case "hash.page":
		return describePage(func(f client.Field) any { return []string{f.Name, f.Value} })(hash.ItemsPage(ctx, s.toSpan(), client.Read{}))
	case "hash.items":
		for f, err := range hash.Items(ctx, s.toSpan(), client.Read{}) {
			if err != nil {
				return nil, err
			}
			fields[fromBinary(f.Name)] = fromBinary(f.Value)
		}
		return wrapResult(fields, nil)
	}
	return nil, errors.ErrUnsupported
}

func useSortedSet(ctx context.Context, s *step, set client.ZSet) (object, error) {
	scores := client.Scores{From: s.Options.Min, Highest: s.Options.Reverse, After: s.Options.After, Limit: s.Options.Limit}
	describe := func(item client.Scored) any { return []any{item.Item, item.Score} }
	switch s.Op {
	case "zset.set":
		return wrapResult(set.Set(ctx, s.Scores, client.Write{TTL: s.toTTL()}))
	case "zset.score":
		return wrapResult(set.Score(ctx, s.Item, client.Read{}))
	case "zset.count":
		return wrapResult(set.Count(ctx, client.Read{}))
	case "zset.items":
		return collectItems(set.ByScore(ctx, scores, client.Read{}), describe)
	case "zset.page":
		return describePage(describe)(set.ByScorePage(ctx, scores, client.Read{}))
	}
	return nil, errors.ErrUnsupported
}

func wrapResult(result any, err error) (object, error) { return object{"result": result}, err }

func collectItems[T any](items iter.Seq2[T, error], describe func(T) any) (object, error) {
	all := []any{}
	for item, err := range items {
		if err != nil {
			return nil, err
		}
		all = append(all, describe(item))
	}
	return wrapResult(all, nil)
}

// describePage returns a function that describes the result of a page call.
func describePage[T any](describe func(T) any) func(client.Page[T], error) (object, error) {
	return func(page client.Page[T], err error) (object, error) {
		items := make([]any, len(page.Items))
		for i, item := range page.Items {
			items[i] = describe(item)
		}
		return object{"items": items, "next": describeCursor(page.Next)}, err
	}
}

func describeCursor(next string) any {
	if next == "" {
		return nil
	}
	return next
}

func sortValues(o client.Object) []string {
	values := make([]string, len(o.Siblings))
	for i := range values {
		values[i] = fromBinary(string(o.Siblings[i].Data))
	}
	slices.Sort(values)
	return values
}

func describeObject(key client.Key, o client.Object) object {
	meta := map[string]string{}
	result := object{"key": fromBinary(key.Name), "values": sortValues(o), "meta": meta, "context": o.Context, "etag": o.ETag}
	for i := range o.Siblings {
		maps.Copy(meta, o.Siblings[i].Meta)
		result["hours"] = countHours(o.Siblings[i].Expires)
	}
	return result
}

func describeWritten(w client.Written, err error) (object, error) {
	return object{"siblingCount": w.Siblings}, err
}

func describeError(err error) object {
	result := object{"error": cmp.Or(client.CodeOf(err), "unreachable"), "message": err.Error()}
	if errors.Is(err, client.ErrSiblings) {
		result["error"] = "siblings"
	}
	if e, ok := errors.AsType[*client.Error](err); ok {
		result["attempts"], result["writeId"] = e.Attempts, e.WriteID.String()
		result["sentContext"] = "" // in Go, a repetition keeps its arguments
		if e.Outcome != "" {
			result["outcome"] = e.Outcome
		}
	}
	return result
}

// countHours returns the rounded number of hours until a time, or nil for the zero time.
func countHours(until time.Time) any {
	if until.IsZero() {
		return nil
	}
	return math.Round(time.Until(until).Hours())
}
