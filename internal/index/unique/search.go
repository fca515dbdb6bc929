package unique

import (
	"context"
	"errors"
	"fmt"
	"hash/maphash"
	"slices"
	"strings"
	"sync"

	"golang.org/x/sync/errgroup"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/coordinator/atomicbatch"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/internal/index"
	"github.com/starling-kv/starling/kv"
)

const (
	maxNamedPairs       = 10
	maxConcurrentGroups = 16
	callTimeout         = coordinator.MaxTimeout / 2
)

// groupSeed is random, so that a client cannot give two groups the same hash.
var groupSeed = maphash.MakeSeed()

// search looks for duplicates in an index that all members enforce. After an error, it continues with the groups that are left.
type search struct {
	mu    sync.Mutex
	clean map[uint64]bool // the hashes of the groups without duplicates
	pairs []string        // describes the duplicates that the current attempt has found
}

// findDuplicates returns nil if the index has no duplicates, and an error with the code [kv.CodeTaken] if it has.
//
// It lists the keys of every member. A quorum could miss a group whose only record is an uncommitted log record.
func (s *search) findDuplicates(ctx context.Context, node Node, d *index.Definition) (err error) {
	if s.pairs = nil; s.clean == nil {
		s.clean = make(map[uint64]bool)
	}
	view, begun := node.View(), make(map[uint64]bool)
	if kv.IsOneGroup(d.Bucket) {
		err = s.searchGroups(ctx, node, d, []message.NameState{{Name: "-"}}, begun)
	}
	for i := 0; i < len(view.Members()) && d.NeedsGroup() && err == nil; i++ {
		req := message.ListRequest{Fence: message.Fence{Digest: view.Digest()}, Bucket: d.Bucket, N: kv.MaxN, Limit: message.MaxList}
		for more := true; more && err == nil && len(s.pairs) < maxNamedPairs; {
			var page message.ListReply
			call, cancel := context.WithTimeout(ctx, callTimeout)
			page, err = node.ListNames(call, view.Members()[i].ID, req)
			cancel()
			if more = page.More && len(page.Names) > 0; more {
				req.After = page.Names[len(page.Names)-1].Name
			}
			if err == nil {
				err = s.searchGroups(ctx, node, d, page.Names, begun)
			}
		}
	}
	if len(s.pairs) == 0 {
		return err
	}
	slices.Sort(s.pairs)
	return &kv.Error{
		Code: kv.CodeTaken, Outcome: kv.NotApplied,
		Message: fmt.Sprintf("index %s cannot be unique, because keys of one group have the same value at %s, such as %s: "+
			"change or delete one key of each pair, and create the index again",
			d.Name, d.Pointer, strings.Join(s.pairs[:min(len(s.pairs), maxNamedPairs)], ", ")),
	}
}

// searchGroups searches the groups of the given keys. It skips the hashes in begun, and adds the others.
func (s *search) searchGroups(ctx context.Context, node Node, d *index.Definition, keys []message.NameState, begun map[uint64]bool) error {
	all, ctx := errgroup.WithContext(ctx)
	all.SetLimit(maxConcurrentGroups)
	for i := range keys {
		group, ok := d.GroupOf(keys[i].Name)
		hash := maphash.String(groupSeed, group)
		s.mu.Lock()
		isNew := ok && !begun[hash] && !s.clean[hash]
		s.mu.Unlock()
		if !isNew {
			continue
		}
		begun[hash] = true
		all.Go(func() error {
			if err := commitLog(ctx, node, kv.Key{Bucket: d.Bucket, Name: keys[i].Name}); err != nil {
				return err
			}
			pairs, err := findPairs(ctx, node, d, group)
			s.mu.Lock()
			defer s.mu.Unlock()
			s.pairs, s.clean[hash] = append(s.pairs, pairs...), err == nil && len(pairs) == 0
			return err
		})
	}
	return all.Wait()
}

// commitLog makes the home of a key's group commit the group's log record. Every earlier step is then either complete, or outranked
// permanently. A read is not enough:
//
//  1. Before the index is enforced, a home writes a duplicate into the log record, which reaches only its own disk.
//  2. Another node becomes the home. The search reads a quorum through it, and finds no duplicate.
//  3. A repair spreads the log record. The home takes it over, as it must for a step that may have been committed.
func commitLog(ctx context.Context, node Node, key kv.Key) error {
	// The home stores the result of a check in the log record, whether or not the condition holds.
	check := atomicbatch.Request{Verb: atomicbatch.Check, Key: key, Condition: coordinator.Condition{IfAbsent: true}}
	batch := atomicbatch.Batch{Options: coordinator.Options{Timeout: callTimeout}, Requests: []atomicbatch.Request{check}}
	_, err := node.SendBatch(ctx, batch)
	if hasCode(err, kv.CodePrecondition) {
		return nil
	}
	return err
}

// findPairs describes some pairs of keys that have the same value in one group. The query includes every value that stays visible
// while it runs, and no write can add a duplicate meanwhile.
func findPairs(ctx context.Context, node Node, d *index.Definition, group string) (pairs []string, err error) {
	query := coordinator.List{
		Options: coordinator.Options{R: coordinator.All, Timeout: callTimeout}, Bucket: d.Bucket,
		Index: &coordinator.IndexQuery{Name: d.Name, Group: group},
	}
	var holder string // the latest key that has the value of the previous row
	var previous index.Value
	for more := true; more && len(pairs) < maxNamedPairs; more = query.After != "" {
		page, err := node.List(ctx, query)
		if err != nil {
			return pairs, err
		}
		for i := 0; i < len(page.Keys) && len(pairs) < maxNamedPairs; i++ {
			name, value := page.Keys[i].Name, page.Keys[i].Match.Value()
			if holder == "" || value != previous {
				holder, previous = name, value
				continue
			}
			switch holds, err := readHolders(ctx, node, d, value, holder, name); {
			case err != nil:
				return pairs, err
			case !holds[0]:
				holder = name
			case holds[1]:
				pairs = append(pairs, fmt.Sprintf("%q and %q", holder, name))
			}
		}
		query.After = page.Next
	}
	return pairs, nil
}

// readHolders reports which of two keys have a value at one instant. A query is not a snapshot, so it can show a value twice that has
// only moved from one key to the other.
func readHolders(ctx context.Context, node Node, d *index.Definition, v index.Value, a, b string) (holds [2]bool, err error) {
	got, err := node.SendBatch(ctx, atomicbatch.Batch{Options: coordinator.Options{Timeout: callTimeout}, Requests: []atomicbatch.Request{
		{Verb: atomicbatch.Get, Key: kv.Key{Bucket: d.Bucket, Name: a}}, {Verb: atomicbatch.Get, Key: kv.Key{Bucket: d.Bucket, Name: b}},
	}})
	if hasCode(err, kv.CodeTooLarge) { // only the query can read such documents
		return [2]bool{true, true}, nil
	}
	for i := range got {
		holds[i] = slices.ContainsFunc(got[i].Values, func(document coordinator.Value) bool { return d.Matches(document.Data, v) })
	}
	return holds, err
}

func hasCode(err error, code kv.Code) bool {
	e, ok := errors.AsType[*kv.Error](err)
	return ok && e.Code == code
}
