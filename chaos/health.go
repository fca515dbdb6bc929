package chaos

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"time"

	"github.com/starling-kv/starling/bench"
	"github.com/starling-kv/starling/internal/base/deadline"
	"github.com/starling-kv/starling/node/api/schema"
)

const (
	// recoveryTimeout limits every wait for the cluster. It is generous, so that a slow machine does not fail
	// the run. The report lists recovery times separately.
	recoveryTimeout = 3 * time.Minute
	// pauseLoadAfter is how long a recovery may take before the load is paused. Repairs have a lower priority
	// than client requests, so under load they can take minutes on a busy machine.
	pauseLoadAfter = 20 * time.Second
	statusTimeout  = 5 * time.Second
	pollInterval   = 100 * time.Millisecond
)

// recoveryTimeoutError reports that the cluster did not reach the expected state within recoveryTimeout.
type recoveryTimeoutError struct{ last error }

func (e *recoveryTimeoutError) Error() string {
	return fmt.Sprintf("not recovered after %v: %v", recoveryTimeout, e.last)
}

// permanentError wraps an error that retry must return immediately.
type permanentError struct{ error }

// retry calls try until it returns nil or a permanentError, ctx is canceled, or recoveryTimeout has passed.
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

// getJSON fetches a JSON document from a node and decodes it.
func (t *tester) getJSON(ctx context.Context, url string, into any) error {
	ctx, cancel := context.WithTimeout(ctx, statusTimeout)
	defer cancel()
	body, err := t.Request(ctx, http.MethodGet, url)
	if err != nil {
		return err
	}
	return errors.Join(json.NewDecoder(body).Decode(into), body.Close())
}

// fetchView returns the cluster status that the node h reports, and that node's own entry in it.
func (t *tester) fetchView(ctx context.Context, h *host) (c schema.Cluster, self schema.Node, err error) {
	if err := t.getJSON(ctx, h.url+"/v1/cluster", &c); err != nil {
		return c, self, err
	}
	at := slices.IndexFunc(c.Nodes, func(n schema.Node) bool { return n.Version != "" })
	if at < 0 || c.Layout == nil {
		return c, self, errors.New("the node has not joined a cluster yet")
	}
	return c, c.Nodes[at], nil
}

func (t *tester) currentMembers() []*host {
	return slices.DeleteFunc(slices.Clone(t.hosts), func(h *host) bool { return !h.member })
}

// awaitAll waits until each member has passed the given check once.
func (t *tester) awaitAll(ctx context.Context, holds func(context.Context, *host) error) error {
	waiting := t.currentMembers()
	return t.awaitSuccess(ctx, func() error {
		for ; len(waiting) > 0; waiting = waiting[1:] {
			if err := holds(ctx, waiting[0]); err != nil {
				return fmt.Errorf("%s: %w", waiting[0].name, err)
			}
		}
		return nil
	})
}

// awaitSuccess is like retry, but also restarts crashed nodes, and pauses the load if the wait takes long.
func (t *tester) awaitSuccess(ctx context.Context, try func() error) error {
	start, paused := time.Now(), false
	defer t.paused.Store(false)
	return retry(ctx, func() error {
		if !paused && t.httpLoad != nil && time.Since(start) > pauseLoadAfter {
			paused, t.pauses = true, t.pauses+1
			t.paused.Store(true)
			t.logf("%6.1fs    pausing the load, because repairs have a lower priority than clients", t.now().Seconds())
		}
		if err := t.restartCrashed(ctx); err != nil {
			return permanentError{err}
		}
		return try()
	})
}

// awaitHealthy waits until the cluster can tolerate the next fault. If a second disk were wiped before the
// first had been repopulated, even a correct cluster could lose writes.
func (t *tester) awaitHealthy(ctx context.Context) error { return t.awaitAll(ctx, t.checkHealthy) }

// checkSeesAll returns nil if the node h considers all members alive.
func (t *tester) checkSeesAll(ctx context.Context, h *host) error {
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

// checkHealthy returns nil if the node h is a ready member, sees all members alive, and knows of no
// rebalancing in progress. If the admin port is available, h must also have caught up on all its partitions.
func (t *tester) checkHealthy(ctx context.Context, h *host) error {
	c, self, err := t.fetchView(ctx, h)
	switch {
	case err != nil:
		return err
	case len(self.Problems) > 0:
		return fmt.Errorf("not ready: %s", strings.Join(self.Problems, "; "))
	case c.Change != nil:
		return fmt.Errorf("a layout change is in progress: %s, %s, waiting for %v", c.Change.Description, c.Change.Phase, c.Change.Waits)
	case !self.Member:
		return errors.New("the node is not a member")
	}
	if err := checkAllAlive(c); err != nil || h.admin == "" {
		return err
	}
	s, err := t.fetchSyncState(ctx, h)
	if err == nil && s.CatchingUp > 0 {
		return fmt.Errorf("%d partitions are not in sync yet: %s", s.CatchingUp, s.Cause)
	}
	return err
}

func (t *tester) fetchSyncState(ctx context.Context, h *host) (schema.SyncState, error) {
	var repairs struct {
		Standing schema.SyncState `json:"standing"`
	}
	err := t.getJSON(ctx, h.admin+"/repairs", &repairs)
	return repairs.Standing, err
}

// resourceUsage holds the highest usage of each resource among all nodes, sampled between two faults.
type resourceUsage struct{ goroutines, files, memory float64 }

func (f resourceUsage) max(o resourceUsage) resourceUsage {
	return resourceUsage{max(f.goroutines, o.goroutines), max(f.files, o.files), max(f.memory, o.memory)}
}

// recordUsage samples the resource usage of the members. It ignores nodes that do not respond.
func (t *tester) recordUsage(ctx context.Context) {
	var most resourceUsage
	for _, h := range t.currentMembers() {
		m := t.fetchMetrics(ctx, h)
		memory := m["go_memstats_sys_bytes"] - m["go_memstats_heap_released_bytes"]
		most = most.max(resourceUsage{m["go_goroutines"], m["process_open_fds"], memory})
	}
	if most.goroutines > 0 {
		t.usage = append(t.usage, most)
	}
}

func (t *tester) fetchMetrics(ctx context.Context, h *host) bench.Metrics {
	if h.admin == "" {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, statusTimeout)
	defer cancel()
	body, err := t.Request(ctx, http.MethodGet, h.admin+"/metrics")
	if err != nil {
		return nil
	}
	defer body.Close() //nolint:errcheck // the body is only read
	all := bench.Metrics{}
	if all.AddText(body) != nil {
		return nil
	}
	return all
}
