package list

import (
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/kv"
)

// Sweep decides which replicas a request on a whole bucket needs, such as one page of an export. The request first lists
// keys with [List.Sweep], and then reads or writes each of them with [Sweep.Run].
//
// A key that was written with w=1 may be on a single replica, so a sweep uses all replicas while it can. If one is missing, it goes
// on with the quorums that any request needs, and records the missing node. A linearizable bucket always uses its quorums.
//
// A nil Sweep always uses the quorums. A Sweep is safe for concurrent use.
type Sweep struct {
	// QuorumOnly makes the sweep use only the bucket's own quorums. It can then miss the keys that were written with a smaller n.
	QuorumOnly bool
	// Alternative tells the client how to do without a replica that only such keys need. It ends the error.
	Alternative string

	mu        sync.Mutex
	hasListed bool     // a bucket that is not linearizable has been listed
	unread    []string // sorted
}

// Unread returns the sorted names of the nodes that the sweep has done without.
func (s *Sweep) Unread() []string {
	if s == nil {
		return nil
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	return slices.Clone(s.unread)
}

// ChooseOptions returns o, changed to use the replicas that the sweep now reads for a listed key.
func (s *Sweep) ChooseOptions(o message.Options) message.Options {
	if s == nil {
		return o
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	o.AnyN, o.SkipsSmallerN = s.hasListed && len(s.unread) == 0, s.QuorumOnly
	return o
}

// Run calls do with the options for a listed key. It calls do again if a replica that the sweep does not need has failed
// since the listing, so do must be safe to repeat.
func (s *Sweep) Run(o message.Options, do func(message.Options) error) error {
	return s.run(o, false, do)
}

// RunPatiently is like [Sweep.Run], but gives up no replica that is merely slow. It returns the error instead,
// so that the caller can reduce its load and try again.
func (s *Sweep) RunPatiently(o message.Options, do func(message.Options) error) error {
	return s.run(o, true, do)
}

func (s *Sweep) run(o message.Options, isPatient bool, do func(message.Options) error) error {
	o = s.ChooseOptions(o)
	err := do(o)
	e, ok := errors.AsType[*kv.Error](err)
	if !ok || len(e.Failed) == 0 || s == nil || !o.AnyN {
		return err
	}
	missing := slices.DeleteFunc(slices.Clone(e.Failed), func(f kv.Failure) bool { return !message.IsUnavailable(f) })
	if len(missing) == 0 {
		if isPatient && message.IsOverload(err) {
			return err
		}
		missing = e.Failed
	}
	for _, f := range missing {
		s.addUnread(f.Node)
	}
	o.AnyN = false
	return do(o)
}

func (s *Sweep) addUnread(node string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if i, found := slices.BinarySearch(s.unread, node); !found {
		s.unread = slices.Insert(s.unread, i, node)
	}
}

// checkMigrated fails while a bucket that has become linearizable still holds keys with a smaller n. Its listings use only a
// majority, so they can miss those keys even if all replicas respond.
func (l *List) checkMigrated(lists []NodeList) error {
	if l.SkipsSmallerN || !slices.ContainsFunc(lists, func(l NodeList) bool { return l.HasSmallN }) {
		return nil
	}
	return &kv.Error{
		Code: kv.CodeNotReady, RetryAfter: time.Second,
		Message: "the bucket holds keys that were written with a smaller n, and have not been migrated to homes yet: " +
			"try again when all nodes are up and none is pending in the bucket's properties" + l.alternative,
	}
}

// awaitsReplies reports whether a listing that has its quorums should wait for further nodes. It does not wait for a node that
// is late or appears to be down.
func (s *Sweep) awaitsReplies(c *coverage, isAlive func(kv.NodeID) bool) bool {
	if s == nil || c.late {
		return false
	}
	for id, hasReplied := range c.asked {
		if !hasReplied && isAlive(id) {
			return true
		}
	}
	return false
}

// recordListing records the replicas that a listing has not read.
func (s *Sweep) recordListing(c *coverage, p quorum.Plan) {
	if s == nil {
		return
	}
	for _, id := range c.findUnread {
		s.addUnread(p.NodeName(id))
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.hasListed = true
}

// explainShortfall returns the error for a listing in which a partition lacks a quorum, with the remedies if only keys with a smaller
// n need that quorum.
func (l *List) explainShortfall(ctx context.Context, p quorum.Plan, t *quorum.Tally) error {
	err := ShortfallError(ctx, p, t)
	if e, ok := errors.AsType[*kv.Error](err); ok && p.HasLostFactor(t) && !l.SkipsSmallerN {
		e.Message += "; try again when all nodes are up" + l.alternative
	}
	return err
}
