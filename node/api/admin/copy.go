package admin

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/valyala/fasthttp"
	"golang.org/x/sync/errgroup"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/internal/auth/access"
	"github.com/starling-kv/starling/internal/deadline"
	"github.com/starling-kv/starling/internal/jsontext"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/httpd"
	"github.com/starling-kv/starling/node/api/parse"
	"github.com/starling-kv/starling/node/api/schema"
)

// Copier has one key become as another is, and reports whether it was not. With missing, it changes no key
// that is there.
type Copier func(ctx context.Context, from, to kv.Key, missing bool) (changed bool, err error)

const (
	copyPage   = 500 // keys
	copyAtOnce = 32
	copyTries  = 5
	copyRest   = 250 * time.Millisecond // between them: another home is there soon
)

type copyParams struct {
	from, after    string
	missing, exact bool
}

var knownCopyParams = []parse.Param[copyParams]{
	{Name: "from", Set: func(p *copyParams, v string) error { p.from = v; return nil }},
	{Name: paramAfter, Set: func(p *copyParams, v string) error { p.after = v; return nil }},
	{Name: "missing", Set: func(p *copyParams, v string) (err error) { p.missing, err = parse.Bool(v); return err }},
	{Name: "delete", Set: func(p *copyParams, v string) (err error) { p.exact, err = parse.Bool(v); return err }},
}

// copyKeys copies a page of the keys of one bucket to another.
func (s *Service) copyKeys(x *httpd.Exchange) error {
	to, err := parseBucket(x.Path)
	if err != nil {
		return err
	}
	p, err := parse.Query(x.Query, knownCopyParams)
	if err != nil {
		return err
	}
	if err := s.checkCopy(p, to); err != nil {
		return err
	}
	if err := httpd.AccessError(x.Visitor().May(access.Read, p.from)); err != nil {
		return err
	}
	if _, err := s.Server.Enter(0); err != nil {
		return err
	}
	defer s.Server.Leave()
	ctx, cancel := x.WithTimeout(schema.CopyTime)
	defer cancel()
	keys, next, err := s.keysToCopy(ctx, p, to)
	if err != nil {
		return err
	}
	out := s.copyAll(ctx, keys, p, to)
	out.Next = jsontext.Text(next)
	x.RespondJSON(fasthttp.StatusOK, out)
	return nil
}

// checkCopy returns why keys of one bucket cannot be copied to another.
func (s *Service) checkCopy(p copyParams, to string) error {
	if err := (kv.Key{Bucket: p.from, Name: "-"}).Validate(); err != nil {
		return httpd.BadRequest("parameter from: " + err.Error())
	}
	if p.from == to {
		return httpd.BadRequest("a bucket cannot be copied to itself: name another one")
	}
	if p.missing && p.exact {
		return httpd.BadRequest("missing=true changes no keys that are there, and delete=true deletes some: choose one of them")
	}
	if e, known := s.Buckets.Table().Get(to); !known || e.Deleted {
		return &kv.Error{Code: kv.CodeNotFound, Message: fmt.Sprintf(
			"there is no bucket %s to copy to: make it first, for clients of Redis by starling bucket set %s --policy lww --home", to, to)}
	}
	return nil
}

// keyToCopy is a key of either bucket.
type keyToCopy struct {
	coordinator.ListedKey

	gone  bool // it is not in the bucket that is copied
	there bool // it is in the other one
}

// keysToCopy lists a page of keys, in the order of their names.
func (s *Service) keysToCopy(ctx context.Context, p copyParams, to string) (keys []keyToCopy, next string, err error) {
	from, err := s.List(ctx, coordinator.List{Bucket: p.from, After: p.after, Limit: copyPage})
	if err != nil {
		return nil, "", err
	}
	if e, known := s.Buckets.Table().Get(p.from); p.after == "" && from.Next == "" && len(from.Keys) == 0 && (!known || e.Deleted) {
		return nil, "", &kv.Error{Code: kv.CodeNotFound, Message: fmt.Sprintf(
			"there is no bucket %s, nor any key in it: starling bucket list shows those that there are", p.from)}
	}
	var has coordinator.Listed
	if p.missing || p.exact {
		if has, err = s.List(ctx, coordinator.List{Bucket: to, After: p.after, Limit: copyPage}); err != nil {
			return nil, "", err
		}
	}
	keys, next = mergeToCopy(from, has, p.exact)
	return keys, next, nil
}

// mergeToCopy returns the keys of a bucket up to where two lists reach, and with exact those that the other one has alone.
func mergeToCopy(from, has coordinator.Listed, exact bool) (keys []keyToCopy, next string) {
	next = from.Next
	if has.Next != "" && (next == "" || has.Next < next) {
		next = has.Next
	}
	there := make(map[string]coordinator.ListedKey, len(has.Keys))
	for _, k := range has.Keys {
		there[k.Name] = k
	}
	for _, k := range from.Keys {
		other, ok := there[k.Name]
		// A value beside items may say that the key is still to be copied to its end.
		keys = append(keys, keyToCopy{ListedKey: k, there: ok && (other.Values == 0 || other.Items == 0)})
		delete(there, k.Name)
	}
	for _, k := range has.Keys {
		if _, only := there[k.Name]; only && exact {
			keys = append(keys, keyToCopy{ListedKey: k, gone: true})
		}
	}
	return slices.DeleteFunc(keys, func(k keyToCopy) bool { return next != "" && k.Name > next }), next
}

// copyKey copies one key, and tries again where its home has gone or has much to do.
func (s *Service) copyKey(ctx context.Context, from, to kv.Key, missing bool) (changed bool, err error) {
	for range copyTries {
		changed, err = s.Copy(ctx, from, to, missing)
		told, ours := errors.AsType[*kv.Error](err)
		passes := ours && slices.Contains([]kv.Code{kv.CodeTimeout, kv.CodeQuorumUnreached, kv.CodeOverloaded}, told.Code)
		if !passes || deadline.Sleep(ctx, copyRest) != nil {
			break
		}
	}
	return changed, err
}

func (s *Service) copyAll(ctx context.Context, keys []keyToCopy, p copyParams, to string) schema.CopiedJSON {
	changed, errs := make([]bool, len(keys)), make([]error, len(keys))
	var all errgroup.Group
	all.SetLimit(copyAtOnce)
	for i, k := range keys {
		if k.there && p.missing {
			continue
		}
		if k.Values > 1 && !k.gone {
			errs[i] = fmt.Errorf("it has %d values: write one that replaces them, and copy it then", k.Values)
			continue
		}
		all.Go(func() error {
			changed[i], errs[i] = s.copyKey(ctx, kv.Key{Bucket: p.from, Name: k.Name}, kv.Key{Bucket: to, Name: k.Name}, p.missing)
			return nil
		})
	}
	_ = all.Wait() // each has an error of its own
	out := schema.CopiedJSON{Failed: []schema.FailedKeyJSON{}}
	for i, k := range keys {
		switch {
		case errs[i] != nil:
			why := errs[i].Error()
			if told, ok := errors.AsType[*kv.Error](errs[i]); ok {
				why = told.Message
			}
			out.Failed = append(out.Failed, schema.FailedKeyJSON{Key: jsontext.Text(k.Name), Error: why})
		case !changed[i]:
			out.Same++
		case k.gone:
			out.Deleted++
		default:
			out.Copied++
		}
	}
	return out
}
