package chaos

import (
	"bufio"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/starling-kv/starling/internal/deadline"
	"github.com/starling-kv/starling/node/api/schema"
)

const (
	// recoveryTimeout is generous, so that a slow machine breaks no promise. Figures judge speed.
	recoveryTimeout = 3 * time.Minute
	// pauseLoadAfter is how long the load goes on during a recovery. On a busy machine, repairs
	// that give way to clients take minutes.
	pauseLoadAfter = 20 * time.Second
	statusTimeout  = 5 * time.Second
	pollInterval   = 100 * time.Millisecond
)

// recoveryTimeoutError says that the cluster did not reach a state in time.
type recoveryTimeoutError struct{ last error }

func (e *recoveryTimeoutError) Error() string {
	return fmt.Sprintf("after %v: %v", recoveryTimeout, e.last)
}

// permanentError ends a wait at once.
type permanentError struct{ error }

// retry calls try until it returns nil.
func retry(ctx context.Context, try func() error) error {
	for end := time.Now().Add(recoveryTimeout); ; {
		err := try()
		if _, final := errors.AsType[permanentError](err); final || err == nil {
			return err
		}
		if time.Now().After(end) {
			return &recoveryTimeoutError{err}
		}
		if err := deadline.Sleep(ctx, pollInterval); err != nil {
			return err
		}
	}
}

// getJSON reads a JSON document from a node.
func (t *harness) getJSON(ctx context.Context, url string, into any) error {
	ctx, cancel := context.WithTimeout(ctx, statusTimeout)
	defer cancel()
	body, err := t.Ask(ctx, http.MethodGet, url)
	if err != nil {
		return err
	}
	return errors.Join(json.NewDecoder(body).Decode(into), body.Close())
}

// fetchView returns the cluster as a node sees it, and the node's own entry.
func (t *harness) fetchView(ctx context.Context, h *host) (c schema.Cluster, self schema.Node, err error) {
	if err := t.getJSON(ctx, h.url+"/cluster", &c); err != nil {
		return c, self, err
	}
	at := slices.IndexFunc(c.Nodes, func(n schema.Node) bool { return n.Version != "" })
	if at < 0 || c.Layout == nil {
		return c, self, errors.New("the node is in no cluster yet")
	}
	return c, c.Nodes[at], nil
}

func (t *harness) currentMembers() []*host {
	return slices.DeleteFunc(slices.Clone(t.hosts), func(h *host) bool { return !h.member })
}

// awaitAll waits until each member has met a condition.
func (t *harness) awaitAll(ctx context.Context, holds func(context.Context, *host) error) error {
	waiting, start, paused := t.currentMembers(), time.Now(), false
	defer t.paused.Store(false)
	return retry(ctx, func() error {
		if !paused && t.httpLoad != nil && time.Since(start) > pauseLoadAfter {
			paused, t.pauses = true, t.pauses+1
			t.paused.Store(true)
			t.logf("%6.1fs    the load pauses, because repairs give way to clients", t.now().Seconds())
		}
		if err := t.restartCrashed(ctx); err != nil {
			return permanentError{err}
		}
		for ; len(waiting) > 0; waiting = waiting[1:] {
			if err := holds(ctx, waiting[0]); err != nil {
				return fmt.Errorf("%s: %w", waiting[0].name, err)
			}
		}
		return nil
	})
}

// awaitHealthy waits until the cluster can bear the next fault: a second disk that is lost before the
// first has been refilled would lose writes by right.
func (t *harness) awaitHealthy(ctx context.Context) error { return t.awaitAll(ctx, t.checkHealthy) }

func (t *harness) checkSeesAll(ctx context.Context, h *host) error {
	c, _, err := t.fetchView(ctx, h)
	if err != nil {
		return err
	}
	return checkAllAlive(c)
}

func checkAllAlive(c schema.Cluster) error {
	if at := slices.IndexFunc(c.Nodes, func(n schema.Node) bool { return n.Member && !n.Alive }); at >= 0 {
		return fmt.Errorf("%s seems down", c.Nodes[at].Name)
	}
	return nil
}

func (t *harness) checkHealthy(ctx context.Context, h *host) error {
	c, self, err := t.fetchView(ctx, h)
	switch {
	case err != nil:
		return err
	case len(self.Problems) > 0:
		return fmt.Errorf("not ready: %s", strings.Join(self.Problems, "; "))
	case c.Change != nil:
		return fmt.Errorf("a change is under way: %s, %s, waits for %v", c.Change.What, c.Change.Phase, c.Change.Waits)
	case !self.Member:
		return errors.New("the node is no member")
	}
	if err := checkAllAlive(c); err != nil || h.admin == "" {
		return err
	}
	var repairs struct {
		Standing schema.StandingState `json:"standing"`
	}
	if err := t.getJSON(ctx, h.admin+"/repairs", &repairs); err != nil {
		return err
	}
	if s := repairs.Standing; s.Fallen > 0 {
		return fmt.Errorf("%d partitions are not counted yet: %s", s.Fallen, s.Cause)
	}
	return nil
}

// resourceUsage is the most that any node holds between two faults.
type resourceUsage struct{ goroutines, files, memory float64 }

func (f resourceUsage) max(o resourceUsage) resourceUsage {
	return resourceUsage{max(f.goroutines, o.goroutines), max(f.files, o.files), max(f.memory, o.memory)}
}

// recordUsage notes the footprint. A node that does not answer is left out.
func (t *harness) recordUsage(ctx context.Context) {
	var most resourceUsage
	for _, h := range t.currentMembers() {
		m := t.fetchMetrics(ctx, h)
		most = most.max(resourceUsage{m["go_goroutines"], m["process_open_fds"], m["go_memstats_sys_bytes"] - m["go_memstats_heap_released_bytes"]})
	}
	if most.goroutines > 0 {
		t.usage = append(t.usage, most)
	}
}

func (t *harness) fetchMetrics(ctx context.Context, h *host) map[string]float64 {
	if h.admin == "" {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, statusTimeout)
	defer cancel()
	body, err := t.Ask(ctx, http.MethodGet, h.admin+"/metrics")
	if err != nil {
		return nil
	}
	defer body.Close() //nolint:errcheck // only read
	all := make(map[string]float64)
	for lines := bufio.NewScanner(body); lines.Scan(); {
		name, text, _ := strings.Cut(lines.Text(), " ")
		all[name], _ = strconv.ParseFloat(text, 64) // comments count as 0
	}
	return all
}
