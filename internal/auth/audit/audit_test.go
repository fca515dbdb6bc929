package audit

import (
	"errors"
	"net"
	"strings"
	"testing"

	"go.uber.org/zap"
	"go.uber.org/zap/zaptest/observer"
)

func TestLines(t *testing.T) {
	core, seen := observer.New(zap.InfoLevel)
	l, from := New(zap.New(core)), &net.TCPAddr{IP: net.IPv4(192, 0, 2, 1), Port: 5}
	l.Done("secret", from, "POST /repair", nil)
	l.Done("secret", from, "POST /repair", nil)
	l.Done("st_01020304", from, "DELETE /buckets/b", errors.New("it holds keys"))
	for i, want := range []string{"admin action", "admin action failed"} {
		if e := seen.All()[i]; e.LoggerName != "audit" || e.Message != want || e.ContextMap()["from"] != "192.0.2.1:5" {
			t.Errorf("%+v, want %q", e, want)
		}
	}

	if seen.Len() != 2 {
		t.Errorf("got %d lines, want 2: a repeated action must not be logged", seen.Len())
	}

	seen.TakeAll()
	const crowd = 1000
	for range crowd {
		l.Refused("nobody", from, "GET /kv/b", errors.New("no token"))
	}
	if n := seen.Len(); n < refusalBurst || n > crowd/2 {
		t.Errorf("%d refusals made %d lines", crowd, n)
	}
	l.refusals.SetBurst(crowd)
	l.refusals.SetLimit(1e9)
	for seen.TakeAll(); seen.Len() == 0; {
		l.Refused("nobody", from, "GET /kv/b", errors.New("no token"))
	}
	if dropped, _ := seen.All()[0].ContextMap()["refused_without_a_line"].(uint64); dropped < crowd/2 {
		t.Errorf("only %d dropped refusals were reported", dropped)
	}
	l.Done("secret", from, "GET /kv/b/"+strings.Repeat("x", 1<<16), errors.New("no token"))
	if action, _ := seen.All()[seen.Len()-1].ContextMap()["what"].(string); len(action) > 2*maxActionBytes {
		t.Errorf("the logged action has %d bytes, want it truncated", len(action))
	}
}
