// Package scan reads the keys of a bucket together with their data, one page at a time. Exports, copies and listings with
// values use it.
//
// A page costs one listing, which brings the small values on which the replicas agree. All other data is read with ordinary
// reads, for many keys concurrently.
//
// Invariants:
//   - A page covers a prefix of the listed keys. Continuing at [Page.Next] skips no key that exists during the whole scan.
//   - A page makes progress. Its first key is read whatever its size, and only that key's error fails the page. A later key
//     that fails ends the page, and becomes the first key of the next one.
//   - A key gets memory only while the keys before it hold less than [PageBytes].
package scan

import (
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/kv"
)

// PageBytes is the size at which a page ends. Its last key may exceed it.
const PageBytes = message.MaxListedBytes

const (
	maxConcurrentReads = 128
	// unknownKeyBytes is the assumed size of a key that was listed without an estimate.
	unknownKeyBytes = PageBytes / 32
)

// Source is the part of [coordinator.Coordinator] that a scan uses.
type Source interface {
	List(ctx context.Context, l coordinator.List) (coordinator.ListResult, error)
	Get(ctx context.Context, g coordinator.Get) (coordinator.GetResult, error)
}

// Request asks for one page.
type Request struct {
	// List selects the keys. Its Detail must say how much of each key the caller reads.
	List coordinator.List
	// Resumes makes the key List.After the first of the page, because the previous page has covered only a part of it.
	// Its [coordinator.Presence] is empty.
	Resumes bool
	// Memory must grant the memory for the page. The calls to it are not concurrent.
	Memory coordinator.MemoryBudget
	// TakeRate counts up to n keys toward the client's rate limit, and returns how many it has counted. The first key is not
	// counted, because the request has been.
	TakeRate func(n int) int
}

// Page is the result of [Read].
type Page[T any] struct {
	Keys []T // in the order of the listing
	// Next is the After for the next page, or empty on the last page. A page without keys may still have a successor.
	Next string
}

// Read lists a page of keys, and calls read for each. The page ends at [PageBytes], at the rate limit, or once half of the time
// until ctx's deadline has passed.
//
// The calls to read are concurrent, may be repeated, and may have their results dropped, so read must not change any data. It
// must report the size of its result with [Key.Keep].
func Read[T any](ctx context.Context, from Source, r Request, read func(context.Context, *Key) (T, error)) (Page[T], error) {
	var stopAt time.Time
	if end, ok := ctx.Deadline(); ok {
		stopAt = end.Add(-time.Until(end) / 2)
	}
	listed, err := from.List(ctx, r.List)
	if err != nil {
		return Page[T]{}, err
	}
	if r.Resumes {
		listed.Keys = slices.Insert(listed.Keys, 0, coordinator.ListedKey{Name: r.List.After, Size: PageBytes})
	}
	results := make([]T, len(listed.Keys))
	readKeys := func(keys []coordinator.ListedKey) *pass {
		p := newPass(from, &r, keys, stopAt)
		p.run(ctx, func(k *Key) (err error) {
			results[k.index], err = read(ctx, k)
			return err
		})
		return p
	}
	p := readKeys(listed.Keys)
	if p.err != nil && p.started > 1 && ctx.Err() == nil { // the other keys may have taken the memory or the bandwidth
		p = readKeys(listed.Keys[:1])
	}
	if p.err != nil {
		return Page[T]{}, p.err
	}
	if p.end < len(listed.Keys) {
		listed.Next = listed.Keys[p.end-1].Cursor()
	}
	clear(results[p.end:])
	return Page[T]{Keys: results[:p.end], Next: listed.Next}, nil
}

// errPageEnded stops the read of a key that is no longer on the page. It never reaches a client.
var errPageEnded = errors.New("the page ends before this key")

// A pass reads listed keys until the page is full. It starts the reads in order, as long as the sizes that the listing has
// estimated leave room. The real sizes decide where the page ends.
type pass struct {
	from    Source
	request *Request
	keys    []Key
	stopAt  time.Time // zero if there is no time limit

	mu       sync.Mutex
	changed  sync.Cond // signaled when a read ends
	started  int       // the number of keys whose reads have begun
	end      int       // the keys from this index on are not on the page
	running  int
	held     int   // the bytes of the keys on the page
	expected int   // the estimated bytes of the running reads
	err      error // the error of the first key
}

func newPass(from Source, r *Request, listed []coordinator.ListedKey, stopAt time.Time) *pass {
	p := &pass{from: from, request: r, keys: make([]Key, len(listed)), stopAt: stopAt, end: len(listed)}
	p.changed.L = &p.mu
	for i := range listed {
		k := &p.keys[i]
		if k.ListedKey, k.pass, k.index = listed[i], p, i; k.Size == 0 {
			k.Size = unknownKeyBytes
		}
	}
	return p
}

func (p *pass) run(ctx context.Context, read func(*Key) error) {
	var reads sync.WaitGroup
	defer reads.Wait()
	for k := p.startNext(); k != nil; k = p.startNext() {
		if k.Items == 0 && k.hasListedValues() { // this needs no I/O
			p.readKey(ctx, k, read)
		} else {
			reads.Go(func() { p.readKey(ctx, k, read) })
		}
	}
}

// startNext waits until the next key may be read, and returns it. It returns nil at the end of the page.
func (p *pass) startNext() *Key {
	p.mu.Lock()
	defer p.mu.Unlock()
	for p.started < p.end && p.running > 0 && (p.running == maxConcurrentReads || p.held+p.expected >= PageBytes) {
		p.changed.Wait()
	}
	if p.started >= p.end || (p.started > 0 && (p.held >= PageBytes || p.isLate() || p.request.TakeRate(1) == 0)) {
		p.endBefore(p.started)
		return nil
	}
	k := &p.keys[p.started]
	p.started, p.running, p.expected = p.started+1, p.running+1, p.expected+k.Size
	return k
}

func (p *pass) readKey(ctx context.Context, k *Key, read func(*Key) error) {
	err := p.request.List.Sweep.Run(p.request.List.Options, func(o coordinator.Options) error {
		k.Options, k.kept = o, 0
		err := read(k)
		if err != nil && k.index > 0 && ctx.Err() != nil { // the page has run out of time, which is not the fault of a replica
			return errPageEnded
		}
		return err
	})
	p.mu.Lock()
	defer p.mu.Unlock()
	if err != nil {
		p.endBefore(k.index)
	}
	if k.index == 0 {
		p.err = err
	}
	p.running, p.expected = p.running-1, p.expected-k.Size
	p.changed.Signal()
}

func (p *pass) isLate() bool { return !p.stopAt.IsZero() && time.Now().After(p.stopAt) }

// endBefore takes the keys from index i on off the page. The caller must hold p.mu.
func (p *pass) endBefore(i int) {
	for ; p.end > i; p.end-- {
		p.held -= p.keys[p.end-1].held
	}
}

// Key is a listed key while it is being read. It is not safe for concurrent use.
type Key struct {
	coordinator.ListedKey

	// Options are those for every read of the key.
	Options coordinator.Options

	pass  *pass
	index int
	kept  int // the sum of the calls to Keep
	held  int // the bytes that count toward the page; guarded by pass.mu
}

// Get returns the key's values, from the listing if possible. With [coordinator.DetailMetadata], it may omit the data of large values.
// The row of a query has no values if the key has changed, and no longer matches.
func (k *Key) Get(ctx context.Context) (coordinator.GetResult, error) {
	l := &k.pass.request.List
	if k.hasListedValues() {
		got := *k.Read
		got.Values = slices.Clone(got.Values)
		return got, nil
	}
	got, err := k.pass.from.Get(ctx, coordinator.Get{
		Options: k.Options, Key: kv.Key{Bucket: l.Bucket, Name: k.Name}, Memory: k,
		NoValues: l.Detail == coordinator.DetailMetadata && k.Match == nil,
	})
	if k.Match != nil && !k.Match.IsShownBy(&got) {
		return coordinator.GetResult{}, err
	}
	return got, err
}

func (k *Key) hasListedValues() bool {
	isLarge := func(v coordinator.Value) bool { return v.Value.External }
	return k.Read != nil && (k.pass.request.List.Detail == coordinator.DetailMetadata || !slices.ContainsFunc(k.Read.Values, isLarge))
}

// Keep adds n bytes to the size of the key's result. After an error, the read must end with that error.
func (k *Key) Keep(n int) error {
	k.kept += n
	return k.Reserve(0)
}

// Reserve reserves n bytes for one read, on top of the bytes that are kept. It makes a Key a [coordinator.MemoryBudget], which
// every read of the key must use.
func (k *Key) Reserve(n int) error {
	p := k.pass
	p.mu.Lock()
	defer p.mu.Unlock()
	if k.index >= p.end {
		return errPageEnded
	}
	more := max(0, k.kept+n-k.held)
	k.held, p.held = k.held+more, p.held+more
	for last := p.started; p.held >= PageBytes; { // drop the keys before which the page is full
		if last = min(last, p.end) - 1; p.held-p.keys[last].held < PageBytes {
			break
		}
		p.endBefore(last)
	}
	if k.index >= p.end {
		return errPageEnded
	}
	return p.request.Memory.Reserve(p.held)
}

// Continues reports whether the page has room and time for another part of the key. If not, the key becomes the last of the
// page, and the caller must continue it with [Request.Resumes], even if [Page.Next] is empty.
func (k *Key) Continues() bool {
	p := k.pass
	p.mu.Lock()
	defer p.mu.Unlock()
	size := 0
	for i := range k.index + 1 {
		size += p.keys[i].held
	}
	if k.index < p.end && size < PageBytes && !p.isLate() {
		return true
	}
	p.endBefore(k.index + 1)
	return false
}
