package chaos

import (
	"bytes"
	"context"
	"fmt"
	"net/http"
	"os/exec"
	"time"
)

// Staging describes an existing cluster that a run tests. The run only writes to new buckets there, unless
// one of the fields allows more.
type Staging struct {
	// Endpoints are the URLs of the nodes that receive load and faults.
	Endpoints []string
	Transport *http.Transport
	Token     string
	// Admin is the URL of one node's admin port, through which the run reads all replicas. If it is empty,
	// the replicas are not checked.
	Admin string
	// Script is the path of a program that injects and heals faults. If it is empty, no faults are injected.
	Script string
	// Homes allows the run to create a linearizable bucket (home=true). After that, no member can be
	// downgraded to release 0.2.
	Homes bool
}

// scriptTimeout limits one call of the operator's fault script.
const scriptTimeout = 2 * time.Minute

func (t *tester) discoverStaging(ctx context.Context) error {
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

// adminURL returns the base URL for admin requests to the named member, or "" if the run has none.
func (t *tester) adminURL(name string) string {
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

// runScript injects a fault by calling the operator's script. If the call fails, runScript calls the script
// again to heal the fault, which may have been injected in part.
func (t *tester) runScript(ctx context.Context, in injection) (activeFault, error) {
	victim := in.pickVictim()
	in.notef("%s", victim.name)
	call := func(ctx context.Context, verb string) error {
		ctx, cancel := context.WithTimeout(ctx, scriptTimeout)
		defer cancel()
		cmd := exec.CommandContext(ctx, t.Staging.Script, verb, string(in.Kind), victim.name) //nolint:gosec // the operator supplies the script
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
