package chaos

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"strconv"
	"sync"
	"time"

	"github.com/starling-kv/starling/chaos/history"
	"github.com/starling-kv/starling/client"
	"github.com/starling-kv/starling/internal/base/deadline"
	"github.com/starling-kv/starling/kv"
)

const (
	sessionPause   = 100 * time.Millisecond
	sessionTimeout = 500 * time.Millisecond // short, so that a client visits many nodes during one fault
	// The clients write in the first third of each cycle. They use single replicas only some seconds after a change.
	sessionCycle = 13 * time.Second
	// maxRejections is how often in a row random nodes may reject a token before its session counts as lost.
	maxRejections = 20
)

// sessionWorkload runs clients that read with r=1 at random nodes. Half of them use sessions. The others do the same on
// keys of their own without a token, to show that the faults cause the anomalies which sessions must prevent.
type sessionWorkload struct{ withToken, withoutToken history.Causality }

// sessionClient writes one key, and reads those of all clients in its group.
type sessionClient struct {
	t       *tester
	index   int
	group   string
	token   string // empty for a client without a session
	checker *history.Causality
	seen    history.Observer

	rejections int
}

// start starts the clients, and returns a function that stops them.
func (l *sessionWorkload) start(ctx context.Context, t *tester) (stop func()) {
	ctx, cancel := context.WithCancel(ctx)
	var running sync.WaitGroup
	for i := range t.Sessions {
		for _, c := range []*sessionClient{
			{t: t, index: i, group: "session", token: "new", checker: &l.withToken},
			{t: t, index: i, group: "control", checker: &l.withoutToken},
		} {
			running.Go(func() {
				for deadline.Sleep(ctx, sessionPause) == nil {
					c.sendRequest(ctx)
				}
			})
		}
	}
	return func() {
		cancel()
		running.Wait()
	}
}

func (c *sessionClient) keyOf(writer int) kv.Key {
	return kv.Key{Bucket: c.t.httpLoad.bucket, Name: c.group + "-" + strconv.Itoa(writer)}
}

func (c *sessionClient) sendRequest(ctx context.Context) {
	if c.t.paused.Load() {
		return
	}
	h := c.t.httpLoad.randomHost()
	get, put := h.client.Get, h.client.Put
	if c.token != "" {
		session := h.client.Session(c.token)
		get, put = session.Get, session.Put
		defer func() { c.token = session.Token() }()
	}
	if key := c.keyOf(c.index); c.t.now()%sessionCycle < sessionCycle/3 && rand.IntN(6) == 0 {
		version := c.checker.BeginWrite(&c.seen, key.Name)
		options := client.Write{W: "quorum", Timeout: sessionTimeout, Durability: client.Sync}
		if _, err := put(ctx, key, client.Value{Data: []byte(strconv.Itoa(version))}, options); err == nil {
			c.seen.NoteWritten(key.Name, version)
		}
		return
	}
	key, latest := c.keyOf(rand.IntN(c.t.Sessions)), 0
	found, err := get(ctx, key, client.Read{R: "1", Timeout: sessionTimeout})
	c.checkTokenAccepted(err)
	for _, s := range found.Siblings {
		version, _ := strconv.Atoi(string(s.Data))
		latest = max(latest, version)
	}
	if err == nil || client.IsNotFound(err) {
		c.checker.CheckRead(&c.seen, fmt.Sprintf("at %v, client %d at %s", c.t.now(), c.index, h.url), key.Name, latest)
	}
}

// checkTokenAccepted reports a session that can no longer read. It would otherwise pass all checks.
func (c *sessionClient) checkTokenAccepted(err error) {
	if e, ok := errors.AsType[*kv.Error](err); !ok || e.Code != kv.CodeBadSession {
		c.rejections = 0
	} else if c.rejections++; c.rejections == maxRejections {
		c.t.addViolationf("the nodes keep rejecting the token of session %d: %v", c.index, err)
	}
}

// listVerdicts returns the result of the sessions, or nothing if the run had none.
func (l *sessionWorkload) listVerdicts(sessions int) []history.Verdict {
	if sessions == 0 {
		return nil
	}
	verdict, _ := l.withToken.Summarize()
	_, anomalies := l.withoutToken.Summarize()
	verdict.Note = "without a token: " + anomalies.String()
	return []history.Verdict{verdict}
}
