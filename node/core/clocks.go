package core

import (
	"context"
	"fmt"
	"maps"
	"math"
	"slices"
	"strings"
	"sync"
	"time"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/internal/base/broadcast"
	"github.com/starling-kv/starling/internal/base/deadline"
	"github.com/starling-kv/starling/internal/diagnostics/doctor"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/peer"
	"github.com/starling-kv/starling/node/replica"
	"github.com/starling-kv/starling/ring"
)

const (
	// A node compares its clocks with those of all members every clockSyncInterval. It checks every
	// clockPollInterval whether its own system clock has jumped.
	clockSyncInterval, clockPollInterval = 10 * time.Second, time.Second
	clockTimeout                         = time.Second // timeout for requesting another node's clock readings
	clockStepThreshold                   = clockTimeout / 2
	// clockQuorumTimeout is how long a starting node waits for the clock readings of a majority of the
	// members. After that it uses the readings that it has.
	clockQuorumTimeout = 10 * time.Second
)

// errClockNotSynced rejects requests until the node's clock is synchronized with the cluster, because expiry
// times would depend on the local system clock only.
var errClockNotSynced = &kv.Error{
	Code: kv.CodeNotReady, Outcome: kv.NotApplied, RetryAfter: time.Second,
	Message: "this node has just started and has not synchronized its clock yet: " + replica.StartAdvice,
}

// NewClock returns the hybrid logical clock of a node. It reads the system clock only once, through the
// function now. From then on it advances monotonically, so that it does not jump when the system clock is
// set.
func NewClock(now func() time.Time) *kv.Clock {
	at, begun := now(), time.Now()
	return kv.NewClock(func() time.Time { return at.Add(time.Since(begun)) })
}

// clockSync synchronizes the node's clock with the clocks of the other members: once before the node accepts
// requests, and periodically after that.
type clockSync struct {
	core *Core

	mu       sync.Mutex
	readings map[kv.NodeID]kv.Reading
	median   kv.Middle
	warned   string
}

// systemOffset returns how far the system clock is ahead of the node's monotonic clock.
//
// On a busy machine, milliseconds can pass between reading the two clocks. systemOffset therefore takes
// several samples and uses the fastest. Accuracy matters because nodes compare timestamps: with a skewed
// clock, an overwrite can look older than the values that it should replace, and those would remain as
// siblings.
func (c *clockSync) systemOffset() (ahead time.Duration) {
	for closest, tries := time.Duration(math.MaxInt64), 0; tries < 5 && closest > 0; tries++ {
		before := c.core.world.Clock.Own()
		// Round(0) strips the monotonic reading, which would hide a jump of the system clock.
		system := c.core.world.Now().Round(0)
		if gap := c.core.world.Clock.Own().Sub(before); gap < closest {
			closest, ahead = gap, system.Sub(before)-gap/2
		}
	}
	return ahead
}

// localClocks returns this node's clock readings, as the reply to another node's request.
func (c *clockSync) localClocks() peer.Clocks {
	return peer.Clocks{Wall: c.core.world.Now(), Hybrid: c.core.world.Clock.Now(), Synchronized: c.core.world.Clock.Runs()}
}

// readPeerClocks requests the clock readings of another node and stores them.
func (c *clockSync) readPeerClocks(ctx context.Context, node kv.NodeID) error {
	ctx, cancel := c.core.WithTimeoutFor(ctx, node, clockTimeout)
	defer cancel()
	sent := c.core.world.Clock.Own()
	got, err := c.core.client.Clocks(ctx, node)
	if err != nil {
		return err
	}
	received := c.core.world.Clock.Own()
	c.mu.Lock()
	defer c.mu.Unlock()
	c.readings[node] = kv.Reading{
		Machine: got.Wall.Sub(received), Hybrid: got.Hybrid.Time().Sub(received), Trip: received.Sub(sent), Runs: got.Synchronized,
	}
	// Adopt the other node's hybrid logical clock only if that node has synchronized with the cluster. Before
	// that, its clock is just its system time, which may be wrong.
	if got.Synchronized {
		c.core.world.Clock.Hear(got.Hybrid)
	}
	return nil
}

// adjustClock sets the node's clock from the stored readings of the members. It logs a warning when the set
// of members with wrong system clocks changes.
func (c *clockSync) adjustClock() {
	c.mu.Lock()
	defer c.mu.Unlock()
	members := c.core.pendingLayouts.PendingView().Members()
	var others []kv.Reading
	for id, r := range c.readings {
		if slices.ContainsFunc(members, func(m ring.Member) bool { return m.ID == id }) {
			others = append(others, r)
		} else {
			delete(c.readings, id)
		}
	}
	c.median = c.core.world.Clock.Agree(c.systemOffset(), others)
	off := c.skewedClocks()
	names := strings.Join(slices.Sorted(maps.Keys(off)), ", ")
	switch names {
	case c.warned:
	case "":
		c.core.world.Log.Info("the clocks of all members agree again")
	default:
		c.core.world.Log.Warn(DescribeClockOffsets(off), doctor.Clocks.Field())
	}
	c.warned = names
}

func (c *clockSync) skewedClocks() map[string]time.Duration {
	all := make(map[string]time.Duration)
	if off := c.median.Off(c.systemOffset()); off != 0 {
		all[c.core.NodeName(c.core.id)] = off
	}
	for id, r := range c.readings {
		if off := c.median.Off(r.Machine); off != 0 {
			all[c.core.NodeName(id)] = off
		}
	}
	return all
}

// DescribeClockOffsets formats the result of [Core.ClockOffsets] as a message for operators, with a remedy.
// It returns "" if there are no offsets.
func DescribeClockOffsets(off map[string]time.Duration) string {
	all := make([]string, 0, len(off))
	for _, name := range slices.Sorted(maps.Keys(off)) {
		by, where := off[name].Round(time.Second), "ahead"
		if by < 0 {
			by, where = -by, "behind"
		}
		all = append(all, fmt.Sprintf("the clock of %s is %v %s", name, by, where))
	}
	if len(all) == 0 {
		return ""
	}
	return strings.Join(all, ", ") + ": correct the clock and synchronize it with NTP"
}

// Run synchronizes the clock periodically, and immediately after a jump of the system clock, until ctx is
// done.
func (c *clockSync) Run(ctx context.Context) {
	previous, due, begun := c.systemOffset(), time.Now(), time.Now()
	for deadline.Sleep(ctx, clockPollInterval) == nil {
		offset := c.systemOffset()
		if (offset-previous).Abs() < clockStepThreshold && time.Now().Before(due) {
			continue
		}
		if previous = offset; c.core.world.Clock.Runs() {
			due = time.Now().Add(clockSyncInterval)
		}
		members := c.core.pendingLayouts.PendingView().Members()
		c.readMemberClocks(ctx, members)
		if len(members) > 0 && (c.core.admission.Ready() || c.hasMajority(members) || time.Since(begun) > clockQuorumTimeout) {
			c.adjustClock()
		}
	}
}

func (c *clockSync) readMemberClocks(ctx context.Context, members []ring.Member) {
	live := slices.DeleteFunc(slices.Clone(members), func(m ring.Member) bool { return m.ID == c.core.id || !c.core.discovery.Alive(m.ID) })
	for _, r := range broadcast.CallMembers(live, func(id kv.NodeID) (struct{}, error) { return struct{}{}, c.readPeerClocks(ctx, id) }) {
		if r.Err != nil {
			c.core.world.Log.Debug("could not read the clock of a member", zap.String("of", r.From.Name), zap.Error(r.Err))
		}
	}
}

// hasMajority reports whether the node has clock readings of a majority of the members, counting itself.
func (c *clockSync) hasMajority(members []ring.Member) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return 1+len(c.readings) > len(members)/2
}

// ClockOffsets returns, by member name, the offset of each system clock that differs from the cluster's median clock by more than
// [kv.MaxAhead].
func (c *Core) ClockOffsets() map[string]time.Duration {
	c.clockSync.mu.Lock()
	defer c.clockSync.mu.Unlock()
	return c.clockSync.skewedClocks()
}

// ClockOffset returns how far this machine's system clock is ahead of the cluster's median clock.
func (c *Core) ClockOffset() time.Duration {
	c.clockSync.mu.Lock()
	defer c.clockSync.mu.Unlock()
	machine := c.clockSync.systemOffset()
	return machine - c.clockSync.median.Nearest(machine)
}
