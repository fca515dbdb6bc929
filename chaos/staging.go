package chaos

import (
	"bytes"
	"context"
	"fmt"
	"net/http"
	"os/exec"
	"time"
)

// Staging is a cluster of an operator. A run writes to new buckets there, and does nothing else unless a field allows it.
type Staging struct {
	// Endpoints are the nodes that get load and faults.
	Endpoints []string
	Transport *http.Transport
	Token     string
	// Admin is the port for operators of one node, through which replicas are read; empty: none.
	Admin string
	// Script injects and heals faults; empty: there are none.
	Script string
	// Homes allows a bucket with homes, after which no member can go back to release 0.2.
	Homes bool
}

// scriptTimeout bounds one call of the operator's script.
const scriptTimeout = 2 * time.Minute

func (t *harness) discoverStaging(ctx context.Context) error {
	for _, url := range t.Staging.Endpoints {
		h := &host{url: url, member: true}
		c, _, err := t.fetchView(ctx, h)
		if err != nil {
			return fmt.Errorf("--cluster: %w", err)
		}
		h.name, h.admin = c.Node, t.adminURL(c.Node)
		h.serving.Store(true)
		t.hosts = append(t.hosts, h)
	}
	return nil
}

// adminURL returns the URL for operators of any member, or nothing.
func (t *harness) adminURL(name string) string {
	if t.Staging != nil && t.Staging.Admin != "" {
		return t.Staging.Admin + "/node/" + name
	}
	for _, h := range t.hosts {
		if h.name == name {
			return h.admin
		}
	}
	return ""
}

// runScript has the operator's script inject a fault. The script also heals a fault that it failed to inject.
func (t *harness) runScript(ctx context.Context, in injection) (activeFault, error) {
	victim := in.pickVictim()
	in.notef("%s", victim.name)
	call := func(ctx context.Context, verb string) error {
		ctx, cancel := context.WithTimeout(ctx, scriptTimeout)
		defer cancel()
		cmd := exec.CommandContext(ctx, t.Staging.Script, verb, string(in.Kind), victim.name) //nolint:gosec // the operator names it
		cmd.WaitDelay = time.Second
		if out, err := cmd.CombinedOutput(); err != nil && (cmd.ProcessState == nil || !cmd.ProcessState.Success()) {
			return fmt.Errorf("%s: %w: %s", cmd, err, bytes.TrimSpace(out))
		}
		return nil
	}
	heal := func(ctx context.Context) error { return call(context.WithoutCancel(ctx), "heal") }
	if err := call(ctx, "inject"); err != nil {
		if unhealed := heal(ctx); unhealed != nil {
			return activeFault{}, fmt.Errorf("%w; then %w", err, unhealed)
		}
		return activeFault{}, err
	}
	return activeFault{heal: heal}, nil
}
