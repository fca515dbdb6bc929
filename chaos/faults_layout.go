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

	"github.com/starling-kv/starling/node/api/schema"
)

// orderTimeout is longer than a node takes to accept an order.
const orderTimeout = 35 * time.Second

// changeLayout orders a join, a replacement and a leave in turn. The other parts of the fault hit
// the change while it is under way, and may hit the newcomer or the node that leaves.
func (t *trial) changeLayout(ctx context.Context, in injection) (effect, error) {
	const join, replace, leave = "join", "replace", "leave"
	order := []string{join, replace, leave}[in.Turn%3]
	if order == leave && len(in.members) == fewestNodes {
		order = replace
	}
	if order == join && len(in.members) > t.Nodes {
		order = leave
	}
	var names []string
	var leaver *host
	at := in.members[0]
	if order != join {
		leaver = in.members[in.Turn/3%len(in.members)]
		leaver.mayEnd = true
		leaver.life.doomed.Store(true)
		names, at = append(names, leaver.name), in.members[(in.Turn/3+1)%len(in.members)]
	}
	if order != leave {
		newcomer, err := t.startNewcomer(ctx)
		if err != nil {
			return effect{}, err
		}
		names = append(names, newcomer.name)
	}
	in.notef("%s %s", order, strings.Join(names, " by "))
	err := retry(ctx, func() error { return t.order(ctx, at, order, names) })
	return effect{heal: func(ctx context.Context) error { return t.finishChange(ctx, leaver) }}, err
}

// startNewcomer starts an empty node, and waits until all members know it. The members refuse the
// name of a node that has just left until gossip finds that node dead, so the newcomer may need
// several starts.
func (t *trial) startNewcomer(ctx context.Context) (*host, error) {
	free := slices.DeleteFunc(slices.Clone(t.hosts), func(h *host) bool { return h.member })
	h := slices.MinFunc(free, func(a, b *host) int { return cmp.Compare(a.freed, b.freed) })
	h.mayEnd = true
	err := t.awaitAll(ctx, func(ctx context.Context, member *host) error {
		if !h.runs() {
			if err := errors.Join(os.RemoveAll(t.dataOf(h)), t.start(ctx, h, nil)); err != nil {
				return finalError{err}
			}
		}
		_, self, err := t.view(ctx, h)
		if err != nil {
			return fmt.Errorf("the newcomer %s: %w", h.name, err)
		}
		c, _, err := t.view(ctx, member)
		if err == nil && !slices.ContainsFunc(c.Nodes, func(n schema.Node) bool { return n.ID == self.ID && n.Alive }) {
			return fmt.Errorf("the newcomer %s is unknown", h.name)
		}
		return err
	})
	if err == nil {
		h.member, h.mayEnd = true, false
		h.life.doomed.Store(false)
	}
	return h, err
}

func (t *trial) order(ctx context.Context, at *host, order string, names []string) error {
	ctx, cancel := context.WithTimeout(ctx, orderTimeout)
	defer cancel()
	body, err := t.Ask(ctx, http.MethodPost, at.admin+"/change?order="+order+"&nodes="+strings.Join(names, ","))
	if err != nil {
		return err
	}
	return body.Close()
}

// finishChange waits for the end of a change, and frees the place of the node that has left, if one has.
func (t *trial) finishChange(ctx context.Context, leaver *host) error {
	if leaver == nil {
		return nil
	}
	leaver.member = false
	err := t.awaitAll(ctx, func(ctx context.Context, member *host) error {
		c, _, err := t.view(ctx, member)
		if err == nil && (c.Change != nil || slices.ContainsFunc(c.Nodes, func(n schema.Node) bool { return n.Name == leaver.name && n.Member })) {
			return fmt.Errorf("%s has not left: %+v", leaver.name, c.Change)
		}
		return err
	})
	kill(leaver)
	leaver.mayEnd, leaver.freed = false, t.now()
	return err
}
