package antientropy

import (
	"context"
	"time"

	"github.com/starling-kv/starling/internal/base/deadline"
)

// maxPipelined limits the pulls that one exchange has in flight to a distant peer.
const maxPipelined = 8

// pipeline overlaps the pulls of one exchange with a distant peer. It starts with one pull at a time, and allows more while they
// mostly wait for the network. If a pull takes longer, then the link, a disk or the budget is the limit, and more pulls would
// only fill memory.
//
// Pulls start and finish in order, which keeps simulations deterministic. A pipeline is not safe for concurrent use.
type pipeline struct {
	extra    int // how many pulls may be in flight when another one starts
	inFlight []pipelinedPull
}

// pipelinedPull is a pull that runs in its own goroutine.
type pipelinedPull struct {
	quick  chan bool // when the pull ends, receives whether it took less than two round trips
	finish func()
}

// startPull runs pull, and afterwards calls finish in the caller's goroutine. For a nearby peer it returns when both are done.
// For a distant peer they may be pending until awaitAll returns.
func (p *pipeline) startPull(ctx context.Context, roundTrip time.Duration, pull, finish func()) {
	if !deadline.IsDistant(roundTrip) {
		pull()
		finish()
		return
	}
	quick := make(chan bool, 1)
	p.inFlight = append(p.inFlight, pipelinedPull{quick, finish})
	began := time.Now()
	go func() {
		pull()
		quick <- time.Since(began) < 2*roundTrip
	}()
	// Spread the pulls over the round trip, because the peer serves only a few concurrently and refuses the rest.
	_ = deadline.Sleep(ctx, roundTrip/maxPipelined)
	for len(p.inFlight) > p.extra {
		p.awaitOldest()
	}
}

func (p *pipeline) awaitOldest() {
	oldest := p.inFlight[0]
	p.inFlight = p.inFlight[1:]
	if <-oldest.quick {
		p.extra = min(p.extra+1, maxPipelined-1)
	} else {
		p.extra /= 2
	}
	oldest.finish()
}

func (p *pipeline) awaitAll() {
	for len(p.inFlight) > 0 {
		p.awaitOldest()
	}
}
