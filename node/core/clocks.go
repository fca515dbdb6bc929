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

	"github.com/starling-kv/starling/internal/deadline"
	"github.com/starling-kv/starling/internal/doctor"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/peer"
	"github.com/starling-kv/starling/ring"
)

const (
	// clockSyncInterval is the time between two comparisons with the clocks of all others, and
	// clockPollInterval the time after which a node notices that its own machine's clock was set.
	clockSyncInterval, clockPollInterval = 10 * time.Second, time.Second
	clockTimeout                         = time.Second // of the question to one node
	clockStepThreshold                   = clockTimeout / 2
	// clockQuorumTimeout is how long a node that starts waits for the clocks of more than half of the
	// members. Then it goes by those that it has read.
	clockQuorumTimeout = 10 * time.Second
)

// errClockNotSynced refuses requests while the node would give and judge ends by the clock of its
// machine alone.
var errClockNotSynced = &kv.Error{
	Code: kv.CodeNotReady, Outcome: kv.NotApplied, RetryAfter: time.Second,
	Message: "this node has started and has not compared its clock with others yet: ask another, or try again in a moment",
}

// NewClock returns the clock of a node. now is the clock of the machine: the node looks at it
// once, and runs on evenly when people set it.
func NewClock(now func() time.Time) *kv.Clock {
	at, begun := now(), time.Now()
	return kv.NewClock(func() time.Time { return at.Add(time.Since(begun)) })
}

// clockSync compares the clocks of this node with those of the other members, before the node
// takes any request, and again and again.
type clockSync struct {
	core *Core

	mu       sync.Mutex
	readings map[kv.NodeID]kv.Reading
	median   kv.Middle
	warned   string
}

// systemOffset returns how far the clock of the machine is ahead of the node's own. On a busy
// machine milliseconds may pass between two looks: of several pairs the closest counts, or the
// stamps of two nodes would differ by as much, and a write that overwrites would leave siblings.
func (c *clockSync) systemOffset() (ahead time.Duration) {
	for closest, tries := time.Duration(math.MaxInt64), 0; tries < 5 && closest > 0; tries++ {
		before := c.core.world.Clock.Own()
		system := c.core.world.Now().Round(0) // a difference of two monotonic readings shows no step of the clock
		if gap := c.core.world.Clock.Own().Sub(before); gap < closest {
			closest, ahead = gap, system.Sub(before)-gap/2
		}
	}
	return ahead
}

// localClocks answers another node that compares clocks.
func (c *clockSync) localClocks() peer.Clocks {
	return peer.Clocks{Machine: c.core.world.Now(), Hybrid: c.core.world.Clock.Now(), Run: c.core.world.Clock.Runs()}
}

// readPeerClocks reads the clocks of another node. One of the previous release shows none.
func (c *clockSync) readPeerClocks(ctx context.Context, node kv.NodeID) error {
	ctx, cancel := context.WithTimeout(ctx, clockTimeout)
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
		Machine: got.Machine.Sub(received), Hybrid: got.Hybrid.Time().Sub(received), Trip: received.Sub(sent), Runs: got.Run,
	}
	if got.Run { // else it is only what that machine shows
		c.core.world.Clock.Hear(got.Hybrid)
	}
	return nil
}

// adjustClock sets the node's clock by what the others have shown, and tells the operator of
// machines whose clocks are off.
func (c *clockSync) adjustClock() {
	c.mu.Lock()
	defer c.mu.Unlock()
	members := c.core.pendingLayouts.Ahead().Members()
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

// DescribeClockOffsets says whose clocks are off, and what to do; empty: nobody's.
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
	return strings.Join(all, ", ") + ": set it, and have NTP keep it right"
}

// Run compares the clocks until ctx ends, at once after the clock of the machine was set.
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
		members := c.core.pendingLayouts.Ahead().Members()
		for _, m := range members {
			if m.ID == c.core.id || !c.core.discovery.Alive(m.ID) {
				continue
			}
			if err := c.readPeerClocks(ctx, m.ID); err != nil {
				c.core.world.Log.Debug("a clock was not read", zap.String("of", m.Name), zap.Error(err))
			}
		}
		if len(members) > 0 && (c.core.admission.Ready() || c.hasMajority(members) || time.Since(begun) > clockQuorumTimeout) {
			c.adjustClock()
		}
	}
}

// hasMajority reports whether the clocks of more than half of the members are known.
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
