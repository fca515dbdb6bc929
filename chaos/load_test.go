package chaos

import (
	"context"
	"fmt"
	"math/rand/v2"
	"os"
	"strconv"
	"sync"
	"testing"
	"time"

	"golang.org/x/time/rate"

	"github.com/starling-kv/starling/client"
	"github.com/starling-kv/starling/internal/trials"
	"github.com/starling-kv/starling/kv"
)

// settings reads rounds and seed from the environment.
func settings(t *testing.T) (rounds int, rng *rand.Rand) {
	t.Helper()
	number := func(name string, preset int64) int64 {
		if v, err := strconv.ParseInt(os.Getenv(name), 10, 64); err == nil {
			return v
		}
		return preset
	}
	seed := number("CHAOS_SEED", time.Now().UnixNano())
	rounds = int(number("CHAOS_ROUNDS", 1))
	t.Logf("repeat with: CHAOS_SEED=%d CHAOS_ROUNDS=%d go test ./chaos -run '^%s$'", seed, rounds, t.Name())
	return rounds, rand.New(rand.NewPCG(uint64(seed), 0))
}

// load writes distinct keys from several writers until it is stopped, and
// remembers the truth about each.
type load struct {
	t       *testing.T
	client  *client.Client
	cancel  context.CancelFunc
	writers sync.WaitGroup
	grown   chan struct{} // a token for each key that is done

	mu      sync.Mutex
	acked   []string
	applied map[string]bool // false: reported as not applied
	failed  int
	failure error
}

const writers = 8

// newPace bounds the turns of all writers of a load, unless TRIALS=all asks for full speed. At full speed the load takes both
// processors, and stores more keys the longer a change takes.
func newPace() *rate.Limiter {
	if trials.All() {
		return rate.NewLimiter(rate.Inf, writers)
	}
	return rate.NewLimiter(80, writers)
}

func startLoad(t *testing.T, endpoints []string) *load {
	t.Helper()
	cl, err := client.New(endpoints, client.Config{})
	if err != nil {
		t.Fatal(err)
	}
	ctx, cancel := context.WithCancel(t.Context())
	l := &load{t: t, client: cl, cancel: cancel, grown: make(chan struct{}, 1), applied: make(map[string]bool)}
	run, pace := rand.Uint64(), newPace()
	for w := range writers {
		l.writers.Go(func() {
			for i := 0; pace.Wait(ctx) == nil; i++ {
				l.write(ctx, fmt.Sprintf("%x-%d-%d", run, w, i))
			}
		})
	}
	t.Cleanup(l.stop)
	return l
}

func (l *load) write(ctx context.Context, name string) {
	_, err := l.client.Put(ctx, key(name), client.Value{Data: value(name)}, client.Write{W: "2", Blind: true})
	if err != nil && ctx.Err() != nil {
		return // nobody knows, and nobody claims to
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	if err == nil {
		l.acked = append(l.acked, name)
	} else {
		l.failed++
		if l.failure == nil {
			l.failure = err
		}
		if client.OutcomeOf(err) == kv.NotApplied {
			l.applied[name] = false
		}
	}
	select {
	case l.grown <- struct{}{}:
	default:
	}
}

func key(name string) kv.Key { return kv.Key{Bucket: "chaos", Name: name} }

// value is long for some keys, so that it is stored beside the record.
func value(name string) []byte {
	b := []byte(name)
	for i := 0; len(name)%4 == 0 && i < 10; i++ {
		b = append(b, b...)
	}
	return b
}

func (l *load) count() int {
	l.mu.Lock()
	defer l.mu.Unlock()
	return len(l.acked)
}

// until waits for the load to have so many writes acknowledged.
func (l *load) until(acked int) {
	l.t.Helper()
	deadline := time.After(60 * time.Second)
	for l.count() < acked {
		select {
		case <-l.grown:
		case <-deadline:
			l.mu.Lock()
			defer l.mu.Unlock()
			l.t.Fatalf("%d writes acknowledged, %d failed, after 60 s; the first failure: %v", len(l.acked), l.failed, l.failure)
		}
	}
}

func (l *load) stop() {
	l.cancel()
	l.writers.Wait()
}

// check reads all that was acknowledged through every endpoint, and all that
// was reported as not applied.
func (l *load) check(endpoints []string, r client.Read) {
	l.t.Helper()
	for _, e := range endpoints {
		cl, err := client.New([]string{e}, client.Config{Attempts: 5, Discovery: client.DiscoveryOff})
		if err != nil {
			l.t.Fatal(err)
		}
		lost := 0
		for _, name := range l.acked {
			got, err := cl.Get(l.t.Context(), key(name), r)
			if err != nil || len(got.Siblings) != 1 || string(got.Siblings[0].Data) != string(value(name)) {
				if lost++; lost <= 3 {
					l.t.Errorf("%s through %s: %d siblings, %v", name, e, len(got.Siblings), err)
				}
			}
		}
		for name := range l.applied {
			if _, err := cl.Get(l.t.Context(), key(name), r); !client.IsNotFound(err) {
				l.t.Errorf("%s was reported as not applied, and is there through %s: %v", name, e, err)
			}
		}
		if lost > 0 {
			l.t.Errorf("%d of %d acknowledged writes are lost through %s", lost, len(l.acked), e)
		}
		cl.Close()
	}
	l.t.Logf("%d writes acknowledged, %d failed, of which %d not applied", len(l.acked), l.failed, len(l.applied))
}
