package chaos

import (
	"bytes"
	"context"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"strconv"
	"sync"
	"testing"

	"github.com/starling-kv/starling/client"
)

// registers are keys that are read, written and deleted again and again with r=2 and
// w=2 of n=3, until they are stopped. Each has one writer, which numbers its writes:
// so it is known what a read must show, and what it must not.
type registers struct {
	t       *testing.T
	client  *client.Client
	cancel  context.CancelFunc
	clients sync.WaitGroup
	bucket  string
	grown   chan struct{} // a token for requests that are done

	mu      sync.Mutex
	all     [][]*register // by writer
	reads   int
	writes  int // acknowledged
	failed  int // requests
	failure error
	wrong   int // reads
}

// maxRegisters is how many keys a writer has at most.
const maxRegisters = 500

func startRegisters(t *testing.T, endpoints []string) *registers {
	t.Helper()
	cl, err := client.New(endpoints, client.Config{})
	if err != nil {
		t.Fatal(err)
	}
	ctx, cancel := context.WithCancel(t.Context())
	r := &registers{
		t: t, client: cl, cancel: cancel, bucket: fmt.Sprintf("registers-%x", rand.Uint32()),
		grown: make(chan struct{}, 1), all: make([][]*register, writers),
	}
	pace := newPace()
	for w := range writers {
		r.clients.Go(func() {
			for pace.Wait(ctx) == nil {
				r.turn(ctx, w)
			}
		})
	}
	t.Cleanup(r.stop)
	return r
}

// turn reads a register of anybody, and then changes one of its own.
func (r *registers) turn(ctx context.Context, writer int) {
	r.mu.Lock()
	other := r.all[rand.IntN(writers)]
	own := r.all[writer]
	if n := len(own); n < maxRegisters && rand.IntN(2) == 0 || n == 0 {
		own = append(own, &register{name: fmt.Sprintf("%d-%d", writer, n), replaced: make(map[int]int)})
		r.all[writer] = own
	}
	r.mu.Unlock()
	if len(other) > 0 {
		r.read(ctx, r.client, other[rand.IntN(len(other))])
	}
	reg := own[rand.IntN(len(own))]
	if seen, ok := r.read(ctx, r.client, reg); ok {
		r.write(ctx, reg, seen)
	}
}

// read reads a register and judges what it shows.
func (r *registers) read(ctx context.Context, cl *client.Client, reg *register) (client.Object, bool) {
	must := reg.look()
	seen, err := cl.Get(ctx, client.Key{Bucket: r.bucket, Name: reg.name}, client.Read{N: 3, R: "2"})
	if client.IsNotFound(err) {
		seen, err = client.Object{Context: client.ContextOf(err)}, nil
	}
	var offense string
	if err == nil {
		offense = reg.judge(must, numbers(seen))
	}
	r.note(ctx, err, offense, &r.reads)
	return seen, err == nil
}

// write replaces what a register showed, or deletes it.
func (r *registers) write(ctx context.Context, reg *register, seen client.Object) {
	old := numbers(seen)
	remove := len(old) > 0 && rand.IntN(8) == 0
	number := reg.begin(remove)
	key, how := client.Key{Bucket: r.bucket, Name: reg.name}, client.Write{N: 3, W: "2", Context: seen.Context}
	var err error
	if remove {
		_, err = r.client.Delete(ctx, key, how)
	} else {
		how.Blind = seen.Context == ""
		_, err = r.client.Put(ctx, key, client.Value{Data: numbered(number)}, how)
	}
	if err == nil {
		reg.end(number, remove, old)
	}
	r.note(ctx, err, "", &r.writes)
}

// note counts a request. One that is cut off by the end of the load is none.
func (r *registers) note(ctx context.Context, err error, offense string, count *int) {
	if err != nil && ctx.Err() != nil {
		return
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	if err == nil {
		*count++
	} else {
		r.failed++
		r.failure = err
	}
	if offense != "" {
		if r.wrong++; r.wrong <= 10 {
			r.t.Error(offense)
		}
	}
	select {
	case r.grown <- struct{}{}:
	default:
	}
}

// pass returns once so many more writes are acknowledged.
func (r *registers) pass(writes int) {
	r.t.Helper()
	ctx, cancel := context.WithTimeout(r.t.Context(), patience)
	defer cancel()
	for end := r.acknowledged() + writes; r.acknowledged() < end; {
		select {
		case <-r.grown:
		case <-ctx.Done():
			r.mu.Lock()
			defer r.mu.Unlock()
			r.t.Fatalf("too few writes in %v; %d requests failed, the last with %v", patience, r.failed, r.failure)
		}
	}
}

func (r *registers) acknowledged() int {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.writes
}

// failures returns how many requests failed so far, and why the last one did.
func (r *registers) failures() (int, error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.failed, r.failure
}

func (r *registers) stop() {
	r.cancel()
	r.clients.Wait()
}

// check reads all registers through each endpoint.
func (r *registers) check(endpoints []string) {
	r.t.Helper()
	for _, e := range endpoints {
		cl, err := client.New([]string{e}, client.Config{Discovery: client.DiscoveryOff})
		if err != nil {
			r.t.Fatal(err)
		}
		for _, own := range r.all {
			r.clients.Go(func() {
				for _, reg := range own {
					if _, ok := r.read(r.t.Context(), cl, reg); !ok {
						_, err := r.failures()
						r.t.Errorf("read %s through %s: %v", reg.name, e, err)
					}
				}
			})
		}
		r.clients.Wait()
		cl.Close()
	}
	r.t.Logf("%d writes acknowledged, %d reads, %d requests failed, %d reads wrong", r.writes, r.reads, r.failed, r.wrong)
}

// register is what is known of a key.
type register struct {
	name string

	mu       sync.Mutex
	begun    int         // writes, deletes included
	deleting int         // the last delete that was begun
	acked    int         // the last write that was acknowledged
	deleted  bool        // that was a delete
	replaced map[int]int // by the number of a value: the acknowledged write that replaced it
}

// demand is what a read must show that begins now.
type demand struct {
	acked   int
	deleted bool
}

func (r *register) look() demand {
	r.mu.Lock()
	defer r.mu.Unlock()
	return demand{r.acked, r.deleted}
}

func (r *register) begin(remove bool) int {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.begun++
	if remove {
		r.deleting = r.begun
	}
	return r.begun
}

// end notes that a write was acknowledged, which had seen some values.
func (r *register) end(number int, remove bool, seen []int) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.acked, r.deleted = number, remove
	for _, s := range seen {
		r.replaced[s] = number
	}
}

// judge says what is wrong with values that were read.
func (r *register) judge(must demand, seen []int) string {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, s := range seen {
		if by := r.replaced[s]; by != 0 && by <= must.acked {
			return fmt.Sprintf("%s shows %v: write %d had replaced %d before", r.name, seen, by, s)
		}
	}
	newest := 0
	if len(seen) > 0 {
		newest = slices.Max(seen)
	}
	if !must.deleted && newest < must.acked && r.deleting < must.acked {
		return fmt.Sprintf("%s shows %v: write %d was acknowledged before", r.name, seen, must.acked)
	}
	return ""
}

// numbered is the value of a write. Some are long, so that they are stored beside their
// record.
func numbered(number int) []byte {
	b := []byte(strconv.Itoa(number) + " ")
	if number%8 == 0 {
		b = append(b, bytes.Repeat([]byte("x"), 8<<10)...)
	}
	return b
}

// numbers returns the writes of the values that a read showed.
func numbers(o client.Object) []int {
	found := make(map[int]bool)
	for _, s := range o.Siblings {
		text, _, _ := bytes.Cut(s.Data, []byte(" "))
		number, _ := strconv.Atoi(string(text))
		found[number] = true
	}
	return slices.Sorted(maps.Keys(found))
}
