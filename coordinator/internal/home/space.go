package home

import (
	"slices"

	"github.com/starling-kv/starling/coordinator/internal/read"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/coordinator/quorum"
)

// CheckDisks implements [write.Home].
func (hr *homeRequest) CheckDisks() error { return hr.sq.pool.CheckDisks(&hr.pl) }

// NeedsSpace implements [write.Round].
func (r *logRound) NeedsSpace() bool { return r.followsGrowth || anyNeedsSpace(r.accepted) }

func anyNeedsSpace(steps []*logStep) bool {
	return slices.ContainsFunc(steps, func(s *logStep) bool { return s.needsSpace })
}

// checkFailover refuses a request that a full home has refused, unless this node could store it. Otherwise every refused
// push would depose the home that serves the pops. A retry goes on, because only a home can find its earlier attempt.
func (sq *Sequencer) checkFailover(pl *quorum.Plan, retry *message.RetryInfo) error {
	if retry == nil || !retry.NeedsSpace || retry.MayHaveRun {
		return nil
	}
	return sq.pool.CheckDisks(pl)
}

// countFullDisks returns how many replicas have refused the request for a full disk, in the current pass over them.
func (c *homeCall[T]) countFullDisks() (n int) {
	for i := c.first; i < len(c.attempts); i++ {
		if t := &c.attempts[i]; t.state == attemptNotRun && read.IsDiskFull(t.err) {
			n++
		}
	}
	return n
}

// needsSpace returns [message.RetryInfo.NeedsSpace] for the next attempt.
func (c *homeCall[T]) needsSpace() bool {
	return !c.isRead && c.countFullDisks() > 0
}

// stopIfFull makes the current pass the last one, if err shows that no majority has space for a write. Further passes would
// occupy the node's few requests for the key, which consumers need too.
func (c *homeCall[T]) stopIfFull(pl quorum.Plan, err error) {
	if c.isRead || c.inDoubt || !read.IsDiskFull(err) || pl.N-c.countFullDisks() >= quorum.Quorum.Of(pl.N) {
		return
	}
	if c.fullDiskErr, c.rounds = c.lastErr, maxRounds; c.isIssued() || c.isFirstAttempt { // no other replica can know an earlier attempt
		c.owners = nil
	}
}
