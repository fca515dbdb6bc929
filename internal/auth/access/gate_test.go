package access

import (
	"errors"
	"strings"
	"testing"
	"time"
)

func TestGrantAllows(t *testing.T) {
	all := []Role{Read, Write, Admin, Metrics, Any}
	for _, c := range []struct {
		grant  Grant
		bucket string
		may    string // one character for each role tested: its symbol if allowed, a space if denied
	}{
		{Grant{Role: Read}, "carts", "r   *"},
		{Grant{Role: Write}, "carts", "rw  *"},
		{Grant{Role: Admin}, "carts", "rwam*"},
		{Grant{Role: Admin}, "", "rwam*"},
		{Grant{Role: Metrics}, "", "   m*"},
		{Grant{Role: Write, Buckets: []string{"carts"}}, "carts", "rw  *"},
		{Grant{Role: Write, Buckets: []string{"carts"}}, "carts2", "    *"},
		{Grant{Role: Write, Buckets: []string{"carts"}}, "", "    *"},
		{Grant{Role: Admin, Buckets: []string{"a", "carts*"}}, "carts2", "rwa *"},
		{Grant{Role: Admin, Buckets: []string{"a*"}}, "", "    *"},
		{Grant{}, "carts", "    *"},
	} {
		for i, needs := range all {
			if got, want := c.grant.Allows(needs, c.bucket), c.may[i] != ' '; got != want {
				t.Errorf("%v, in bucket %q: %v is %v", c.grant, c.bucket, needs, got)
			}
		}
		if c.grant.Allows(0, c.bucket) {
			t.Errorf("%v allows a request that declares no required role", c.grant)
		}
	}
}

// fixture is a gate whose table and clock the test controls.
type fixture struct {
	*Gate
	table Table
	state SyncState
	now   time.Time
}

func newFixture(t *testing.T) *fixture {
	t.Helper()
	w := &fixture{now: epoch, state: Synced, table: Table{}.SetByDefault()}
	w.Gate = NewGate(Config{
		Table: func() (Table, SyncState) { return w.table, w.state },
		Admin: func(token string) bool { return token == "sa_x" },
		Now:   func() time.Time { return w.now },
	})
	return w
}

func (w *fixture) createToken(t *testing.T, g Grant) string {
	t.Helper()
	text, hash := testToken(1)
	next, err := w.table.Create(hash, NameOf(text), g, w.now)
	if err != nil {
		t.Fatal(err)
	}
	w.table = next
	return text
}

func wantRefusal(t *testing.T, err error, why Reason) (r RefusedError) {
	t.Helper()
	if is, ok := errors.AsType[*RefusedError](err); ok {
		r = *is
	}
	if r.Reason != why {
		t.Fatalf("%v, want %d", err, why)
	}
	return r
}

func TestSession(t *testing.T) {
	w := newFixture(t)
	v := w.NewSession()
	wantRefusal(t, v.Authorize(Any, ""), NoToken)
	v.SetToken([]byte("st_wrong"))
	wantRefusal(t, v.Authenticate(), UnknownToken)
	v.SetToken([]byte("sa_x"))
	if err := errors.Join(v.Authenticate(), v.Authorize(Admin, "")); err != nil || v.Name() != "secret" {
		t.Errorf("the admin token was refused: %v, %s", err, v.Name())
	}

	text := w.createToken(t, Grant{Role: Read, Until: epoch.Add(time.Hour)})
	v.SetToken([]byte(text))
	if err := errors.Join(v.Authenticate(), v.Authorize(Read, "b")); err != nil || v.Name() != text[:11] {
		t.Errorf("with a token: %v, %s", err, v.Name())
	}
	if r := wantRefusal(t, v.Authorize(Write, "b"), Forbidden); !strings.Contains(r.Error(), "role write for bucket b") {
		t.Error(r)
	}
	copied := v
	w.now = epoch.Add(time.Hour)
	wantRefusal(t, v.Authorize(Read, "b"), Expired)
	w.now = epoch
	var err error
	if w.table, err = w.table.Revoke(NameOf(text), w.now); err != nil {
		t.Fatal(err)
	}
	wantRefusal(t, v.Authorize(Read, "b"), UnknownToken)
	wantRefusal(t, copied.Authorize(Read, "b"), UnknownToken)

	w.table = w.table.Set(false, 1, w.now)
	if err := errors.Join(v.Authorize(Admin, ""), v.Authenticate()); err != nil {
		t.Errorf("with authentication off: %v", err)
	}
	wantRefusal(t, v.RequireToken(Admin, ""), UnknownToken)
}

// A node that has just started must not trust its stored token table, whether authentication is on or off. It
// accepts only the admin token derived from the cluster secret. A node without a cluster still serves its own
// status.
func TestUnsyncedNode(t *testing.T) {
	w := newFixture(t)
	text := w.createToken(t, Grant{Role: Admin})
	for _, closed := range []bool{false, true} {
		w.table = w.table.Set(closed, 1, w.now)
		for _, state := range []SyncState{Unsynced, Standalone} {
			w.state = state
			v := w.NewSession()
			v.SetToken([]byte("sa_x"))
			if err := errors.Join(v.Authenticate(), v.Authorize(Admin, "")); err != nil {
				t.Errorf("auth on %t, state %d: the admin token was refused: %v", closed, state, err)
			}
			v.SetToken([]byte(text))
			wantRefusal(t, v.Authorize(Read, "b"), NotSynced)
			wantRefusal(t, v.RequireToken(Admin, ""), NotSynced)
			if state == Standalone && !closed {
				if err := errors.Join(v.Authenticate(), v.Authorize(Any, ""), v.Authorize(Metrics, "")); err != nil {
					t.Errorf("a standalone node refused its own status: %v", err)
				}
				continue
			}
			wantRefusal(t, v.Authenticate(), NotSynced)
			wantRefusal(t, v.Authorize(Any, ""), NotSynced)
			wantRefusal(t, v.Authorize(Metrics, ""), NotSynced)
			if v.CanRead("b") {
				t.Errorf("auth on %t, state %d: CanRead is true, want false", closed, state)
			}
		}
	}
}

func TestRate(t *testing.T) {
	w := newFixture(t)
	text := w.createToken(t, Grant{Role: Read, Rate: 2})
	a, b := w.NewSession(), w.NewSession()
	for _, v := range []*Session{&a, &b} {
		v.SetToken([]byte(text))
		if err := v.Authorize(Read, "b"); err != nil {
			t.Fatal(err)
		}
	}
	if r := wantRefusal(t, a.Authorize(Read, "b"), RateLimited); r.RetryAfter != time.Second/2 {
		t.Errorf("after %v", r.RetryAfter)
	}
	w.now = w.now.Add(time.Second / 2)
	if err := b.Authorize(Read, "b"); err != nil {
		t.Error(err)
	}
}

// BenchmarkAuthorize measures the check of a request whose connection repeats the same token.
func BenchmarkAuthorize(b *testing.B) {
	text, hash := testToken(1)
	table, err := Table{}.SetByDefault().Create(hash, NameOf(text), Grant{Role: Write, Buckets: []string{"carts"}}, epoch)
	if err != nil {
		b.Fatal(err)
	}
	g := NewGate(Config{
		Table: func() (Table, SyncState) { return table, Synced }, Admin: func(string) bool { return false }, Now: time.Now,
	})
	v, token := g.NewSession(), []byte(text)
	b.ReportAllocs()
	for b.Loop() {
		v.SetToken(token)
		if err := v.Authorize(Write, "carts"); err != nil {
			b.Fatal(err)
		}
	}
}

// If a node learns in the middle of a check that authentication is off, it allows the request.
func TestAuthTurnedOffDuringCheck(t *testing.T) {
	for name, check := range map[string]func(*Session) error{
		"may":   func(v *Session) error { return v.Authorize(Write, "b") },
		"known": (*Session).Authenticate,
	} {
		calls := 0
		g := NewGate(Config{
			Table: func() (Table, SyncState) {
				if calls++; calls == 1 {
					return Table{}, Unsynced
				}
				return Table{}, Synced
			},
			Admin: func(string) bool { return false }, Now: time.Now,
		})
		v := g.NewSession()
		v.SetLocal(true)
		if err := check(&v); err != nil {
			t.Errorf("%s: %v", name, err)
		}
	}
}
