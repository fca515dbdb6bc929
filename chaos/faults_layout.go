package chaos

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/http"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/starling-kv/starling/internal/rebalance"
	"github.com/starling-kv/starling/node/api/schema"
)

// changeRequestTimeout limits a request to change the cluster's membership. It is longer than a node needs to
// accept one.
const changeRequestTimeout = 35 * time.Second

// changeLayout requests a membership change. Successive calls add, replace and remove a node in turn. Any
// faults combined with this one are injected while rebalancing is in progress, and may hit the joining or the
// leaving node.
func (t *tester) changeLayout(ctx context.Context, in injection) (activeFault, error) {
	const join, replace, leave = "join", "replace", "leave"
	change := []string{join, replace, leave}[in.Variant%3]
	if change == leave && len(in.members) == minNodes {
		change = replace
	}
	if change == join && len(in.members) > t.Nodes {
		change = leave
	}
	var names []string
	var leaving *host
	at := in.members[0]
	if change != join {
		leaving = in.members[in.Variant/3%len(in.members)]
		leaving.mayExit = true
		leaving.process.exitExpected.Store(true)
		names, at = append(names, leaving.name), in.members[(in.Variant/3+1)%len(in.members)]
	}
	if change != leave {
		newcomer, err := t.startNewcomer(ctx)
		if err != nil {
			return activeFault{}, err
		}
		names = append(names, newcomer.name)
	}
	in.notef("%s %s", change, strings.Join(names, " by "))
	err := t.awaitSuccess(ctx, func() error { return t.requestChange(ctx, at, change, names) })
	return activeFault{heal: func(ctx context.Context) error { return t.finishChange(ctx, leaving) }}, err
}

// startNewcomer starts a node with an empty directory, and waits until all members see it. The node may need
// several starts, because the members reject the name of a recently departed node until gossip declares that
// node dead.
func (t *tester) startNewcomer(ctx context.Context) (*host, error) {
	free := slices.DeleteFunc(slices.Clone(t.hosts), func(h *host) bool { return h.member })
	h := slices.MinFunc(free, func(a, b *host) int { return cmp.Compare(a.freedAt, b.freedAt) })
	h.mayExit = true
	err := t.awaitAll(ctx, func(ctx context.Context, member *host) error {
		if !h.isRunning() {
			if err := errors.Join(os.RemoveAll(t.dataDir(h)), t.startNode(ctx, h, nil)); err != nil {
				return permanentError{err}
			}
		}
		_, self, err := t.fetchView(ctx, h)
		if err != nil {
			return fmt.Errorf("new node %s: %w", h.name, err)
		}
		c, _, err := t.fetchView(ctx, member)
		if err == nil && !slices.ContainsFunc(c.Nodes, func(n schema.Node) bool { return n.ID == self.ID && n.Alive }) {
			return fmt.Errorf("the new node %s is not known as alive yet", h.name)
		}
		return err
	})
	if err == nil {
		h.member, h.mayExit = true, false
		h.process.exitExpected.Store(false)
	}
	return h, err
}

func (t *tester) requestChange(ctx context.Context, at *host, change string, names []string) error {
	ctx, cancel := context.WithTimeout(ctx, changeRequestTimeout)
	defer cancel()
	body, err := t.Request(ctx, http.MethodPost, at.admin+"/change?order="+change+"&nodes="+strings.Join(names, ","))
	if err != nil {
		return err
	}
	return body.Close()
}

// finishChange waits until the departing node is out of the cluster, and then frees its host for a later
// node. It does nothing if the host is nil.
func (t *tester) finishChange(ctx context.Context, leaving *host) error {
	if leaving == nil {
		return nil
	}
	leaving.member = false
	err := t.awaitAll(ctx, func(ctx context.Context, member *host) error {
		c, _, err := t.fetchView(ctx, member)
		isMember := slices.ContainsFunc(c.Nodes, func(n schema.Node) bool { return n.Name == leaving.name && n.Member })
		if err == nil && (c.Change != nil || isMember) {
			t.discardQuarantine(ctx, leaving, c.Change)
			return fmt.Errorf("%s has not left: %+v", leaving.name, c.Change)
		}
		return err
	})
	killHosts(leaving)
	leaving.mayExit, leaving.freedAt = false, t.now()
	return err
}

// discardQuarantine does what the manual asks of an operator if a leaving node cannot hand over its records. After
// a rollback, its quarantine may hold records that clients have deleted. If one of them is the last copy of an
// acknowledged write instead, the checkers report the loss.
func (t *tester) discardQuarantine(ctx context.Context, leaving *host, change *schema.Change) {
	const patience = 30 // seconds for the node to deliver its hints, and to restore what the other nodes lack
	if change == nil || change.StalledSeconds < patience || len(change.Waits) != 1 ||
		change.Waits[0].Node != leaving.name || change.Waits[0].Reason != rebalance.ReasonHandoff.String() {
		return
	}
	t.logf("%6.1fs    discarding the quarantined records of %s", t.now().Seconds(), leaving.name)
	args := []string{"quarantine", "discard", "--all", "--node=" + leaving.name, "--yes", "--endpoint=" + leaving.url}
	if err := t.runCommand(ctx, changeRequestTimeout, args...); err != nil {
		t.logf("%6.1fs    %v", t.now().Seconds(), err)
	}
}
