package bench

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"time"

	"github.com/starling-kv/starling/internal/deadline"
)

// Config describes a load. All fields without a stated default must be set.
type Config struct {
	Workload    Workload
	Keys        int64 // number of keys in the store
	Set         byte  // first letter of key names, normally DefaultSet
	KeySize     int   // in bytes
	ValueSize   int   // in bytes
	Connections int
	// Rate is the number of requests per second of an open loop, over all connections. Zero selects a closed
	// loop.
	Rate float64
	// MaxSendDelay, if set, drops a request of an open loop when its connection is still busy this long after
	// the scheduled time. Dropped requests are counted and cost almost nothing, so the rate may far exceed
	// what can be sent. With zero, all requests are sent, however late.
	Patience time.Duration
	// Duration is the measured time. It is preceded by WarmUp, which is not measured.
	WarmUp, Duration time.Duration
	// Seed determines the sequence of keys and operations.
	Seed uint64
	// Tokens, if set, makes every write carry the context token from the last reply for its key.
	Tokens *Tokens
	Dial   Dial
	// PIDs lists the server processes whose CPU time is measured.
	PIDs []int
	// Slice is the length of one interval of the timeline. The default is one second.
	Slice time.Duration
	// Report, if set, is called with each interval of the timeline.
	Report func(Second)
}

const (
	// drainTimeout is how long an open loop may keep sending overdue requests after its end.
	drain = 5 * time.Second
	// redialPause is the delay before a lost connection is dialed again.
	redialPause = 20 * time.Millisecond
	valuePool   = 1 << 20 // size of the random buffer from which values are sliced
)

// Validate checks the parameters of the load. It does not check Dial.
func (c *Config) Validate() error {
	switch {
	case c.Keys < 1:
		return errors.New("the load needs one key or more")
	case c.Connections < 1:
		return errors.New("the load needs one connection or more")
	case c.ValueSize < 0 || c.ValueSize > valuePool/2:
		return fmt.Errorf("a value of %d bytes: use 0 to %d", c.ValueSize, valuePool/2)
	case c.Rate < 0:
		return fmt.Errorf("a rate of %g requests a second: use 0 for a closed loop, or more", c.Rate)
	case c.Duration <= 0:
		return errors.New("the load needs a duration")
	case c.Slice < 0 || c.Patience < 0:
		return errors.New("the load's slice and patience cannot be negative")
	}
	return checkKeySize(c.Keys, c.KeySize)
}

// Run puts a system under load and returns the measurements. If ctx is canceled first, Run returns the cause.
func Run(ctx context.Context, c Config) (Result, error) {
	if err := c.Validate(); err != nil {
		return Result{}, err
	}
	l := newLoad(c)
	conns, err := l.dial(ctx)
	if err != nil {
		return Result{}, err
	}
	l.begin(time.Now())
	deadline, cancel := context.WithDeadline(ctx, l.end.Add(drain))
	defer cancel()
	var workers, watch sync.WaitGroup
	for i, conn := range conns {
		workers.Go(func() { l.worker(i, conn).run(deadline) })
	}
	watching, stop := context.WithCancel(ctx)
	watch.Go(func() { l.observe(watching) })
	workers.Wait()
	stop()
	watch.Wait()
	if ctx.Err() != nil {
		return Result{}, context.Cause(ctx)
	}
	return l.result(), nil
}

// load is the state of a run in progress.
type load struct {
	Config

	chooser   *chooser
	size      atomic.Int64 // number of keys, including inserts in flight
	values    []byte
	recorders []*recorder

	start, from, end time.Time // start of the warm-up, start of the measurement, and end of both
	timeline         []Second
	cpu              cpuMeter
}

func newLoad(c Config) *load {
	l := &load{Config: c, chooser: newChooser(c.Workload.Keys, c.Keys), values: randomBytes(c.Seed)}
	l.size.Store(c.Keys)
	return l
}

// randomBytes returns incompressible data from which values are sliced.
func randomBytes(seed uint64) []byte {
	var key [32]byte
	key[0] = byte(seed)
	b := make([]byte, valuePool)
	_, _ = rand.NewChaCha8(key).Read(b) // never fails
	return b
}

func (l *load) dial(ctx context.Context) ([]Conn, error) {
	conns := make([]Conn, l.Connections)
	for i := range conns {
		var err error
		if conns[i], err = l.Dial(ctx, i); err != nil {
			for _, c := range conns[:i] {
				_ = c.Close()
			}
			return nil, err
		}
	}
	return conns, nil
}

func (l *load) begin(now time.Time) {
	l.start, l.from = now, now.Add(l.WarmUp)
	l.end = l.from.Add(l.Duration)
	for range l.Connections {
		l.recorders = append(l.recorders, newRecorder(l.from))
	}
}

// recordTimeline samples the workers' recorders once per interval, and reads the servers' CPU time at the
// start and end of the measurement.
func (l *load) observe(ctx context.Context) {
	if !sleepUntil(ctx, l.from) {
		return
	}
	l.cpu.begin(l.PIDs)
	last := l.from
	slice := cmp.Or(l.Slice, time.Second)
	for next := l.from.Add(slice); ; next = next.Add(slice) {
		if next.After(l.end) {
			next = l.end
		}
		ended := !sleepUntil(ctx, next)
		now := time.Now()
		if length := now.Sub(last); length > 0 {
			l.note(takeSecond(l.recorders, now.Sub(l.from), length))
		}
		last = now
		if ended || !now.Before(l.end) {
			l.cpu.finish()
			return
		}
	}
}

func (l *load) note(s Second) {
	l.timeline = append(l.timeline, s)
	if l.Report != nil {
		l.Report(s)
	}
}

// sleepUntil sleeps until t. It returns false if ctx was canceled first.
func sleepUntil(ctx context.Context, t time.Time) bool {
	return deadline.Sleep(ctx, time.Until(t)) == nil
}
