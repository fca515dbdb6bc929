package client

import (
	"context"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/starling-kv/starling/kv"
)

// timedStep is a node's reaction to one attempt, and how long it takes.
type timedStep struct {
	takes time.Duration
	step  step
}

// playAttempts makes the nodes react to the attempts in turn, and repeats the last reaction. The returned function lists the node of each
// attempt so far, followed by "1" for a first attempt and by "?" for one without a number.
func playAttempts(g *grayCluster, script ...timedStep) (list func() string) {
	var attempts []string
	g.change(func(r *http.Request) (time.Duration, step) {
		if r.Method == http.MethodGet {
			return 0, step{}
		}
		s := script[min(len(attempts), len(script)-1)]
		attempts = append(attempts, r.URL.Host+map[string]string{"1": "1", "": "?"}[r.Header.Get(headerAttempt)])
		return s.takes, s.step
	})
	return func() string {
		g.mu.Lock()
		defer g.mu.Unlock()
		return strings.Join(attempts, " ")
	}
}

func TestFirstAttemptSucceedsOnlyOnceNoRetryIsInDoubt(t *testing.T) {
	first := timedStep{1500 * time.Millisecond, step{status: 204, header: headerContext + ": first"}}
	silent, succeeds := timedStep{takes: forever}, timedStep{}
	lost := timedStep{step: step{status: 504}}
	expired := step{status: 409, body: `{"code":"write_id_expired","outcome":"unknown"}`}
	late := 700 * time.Millisecond // the retry starts after a second, so it then ends after the first attempt
	for name, tt := range map[string]struct {
		retries []timedStep
		write   Write
		limit   int
		want    string
	}{
		"the retry is silent":         {retries: []timedStep{silent, succeeds}, want: "first at 1.5s after a1 b a"},
		"no attempt is left":          {retries: []timedStep{silent, succeeds}, limit: 2, want: "first at 1.5s after a1 b a"},
		"the confirmation is silent":  {retries: []timedStep{{takes: late}, silent}, want: "first at 1.7s after a1 b a"},
		"the confirmation is refused": {retries: []timedStep{{takes: late}, {step: expired}}, want: "first at 1.7s after a1 b a"},
		"both are refused":            {retries: []timedStep{{late, expired}, {step: expired}}, want: "first at 1.7s after a1 b a"},
		"all retries were refused":    {retries: []timedStep{{step: refusedAsFull}}, limit: 3, want: "first at 1.5s after a1 b c"},
		"the dial fails":              {retries: []timedStep{{step: step{err: errRefused}}}, limit: 2, want: "first at 1.5s after a1 b"},
		"a retry was lost":            {retries: []timedStep{lost, {step: expired}, succeeds}, want: "first at 1.5s after a1 b c a"},
		"the attempts run out":        {retries: []timedStep{lost, {step: refusedAsFull}}, limit: 2, want: "unknown at 1.5s after a1 b a"},
		"the time runs out":           {retries: []timedStep{silent}, limit: 2, want: "unknown at 3s after a1 b a"},
		"the ID is the caller's":      {retries: []timedStep{silent}, write: Write{WriteID: kv.WriteID{1}}, want: "first at 1.5s after a? b?"},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c, g := newWarmClient(t, Config{Attempts: tt.limit})
				list := playAttempts(g, append([]timedStep{first}, tt.retries...)...)
				ctx, cancel := context.WithTimeout(t.Context(), 3*time.Second)
				defer cancel()
				tt.write.Blind = true
				began := time.Now()
				done, err := c.Put(ctx, key, Value{}, tt.write)
				if err != nil {
					done.Context = string(OutcomeOf(err))
				}
				if got := fmt.Sprintf("%s at %v after %s", done.Context, time.Since(began), list()); got != tt.want {
					t.Errorf("got %q, want %q: %v", got, tt.want, err)
				}
				sent := slices.DeleteFunc(g.change(nil), func(r sentRequest) bool { return r.method != http.MethodPut })
				if sent[0].header.Get(headerWriteID) != sent[len(sent)-1].header.Get(headerWriteID) {
					t.Error("the attempts had different IDs")
				}
			})
		})
	}
}

// refusedAsFull is the response to a retry if the key cannot keep more evidence of retries.
var refusedAsFull = step{status: 503, body: `{"code":"not_ready","outcome":"not_applied"}`}

func TestRetryThatAFullKeyRefusesIsRepeatedAndKeepsTheDoubt(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		for want, first := range map[kv.Outcome]step{kv.Unknown: {status: 504}, kv.NotApplied: refusedAsFull} {
			tr := &transport{steps: []step{first, refusedAsFull, refusedAsFull}}
			err := putKey(t.Context(), newTestClient(t, Config{Transport: tr, Attempts: 3}, "http://a"))
			if CodeOf(err) != kv.CodeNotReady || OutcomeOf(err) != want || len(tr.requests) != 3 {
				t.Errorf("%d attempts returned %v, want the outcome %s", len(tr.requests), err, want)
			}
		}
	})
}

const (
	answerApplied = `{"status":204}`
	answerRefused = `{"status":412,"error":{"code":"precondition","outcome":"not_applied"}}`
	answerExpired = `{"status":409,"error":{"code":"write_id_expired","outcome":"not_applied"}}`
	answerUnknown = `{"status":504,"error":{"code":"timeout","outcome":"unknown"}}`
)

func respondToBatch(answers ...string) step {
	return step{status: 200, body: `{"answers":[` + strings.Join(answers, ",") + `]}`}
}

// The first attempt applies one write and refuses the other. Only the former needs a confirmation.
func TestBatchSucceedsOnlyOnceNoRetryIsInDoubt(t *testing.T) {
	unknown, confirms := respondToBatch(answerUnknown, answerRefused), respondToBatch(answerApplied, answerRefused)
	for name, tt := range map[string]struct {
		retries  []step
		limit    int
		sent     int
		isFailed bool
	}{
		"the retry applies the write":  {[]step{confirms}, 2, 2, false},
		"the retry refuses the write":  {[]step{respondToBatch(answerExpired, answerUnknown)}, 2, 2, false},
		"the write's retry is unknown": {[]step{unknown, confirms}, 2, 3, false},
		"the confirmation is refused":  {[]step{unknown, respondToBatch(answerExpired, answerRefused)}, 2, 3, true},
		"a later retry succeeds":       {[]step{unknown, unknown, confirms}, 3, 4, false},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c, g := newWarmClient(t, Config{Attempts: tt.limit})
				script := append(make([]timedStep, 0, 4), timedStep{2500 * time.Millisecond, confirms})
				for _, s := range tt.retries {
					script = append(script, timedStep{step: s})
				}
				list := playAttempts(g, script...)
				results, err := c.Batch(t.Context(), []BatchRequest{{Op: BatchPut, Key: key}, {Op: BatchPut, Key: key}}, Batch{})
				if tt.isFailed && OutcomeOf(err) != kv.Unknown || !tt.isFailed && (err != nil || results[0].Err != nil) ||
					len(strings.Fields(list())) != tt.sent {
					t.Errorf("the attempts %q returned %+v, %v", list(), results, err)
				}
			})
		})
	}
}
