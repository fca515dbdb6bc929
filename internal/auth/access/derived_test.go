package access

import (
	"strconv"
	"testing"
	"time"
)

func (w *fixture) sessionOf(token string) *Session {
	v := w.NewSession()
	v.SetToken([]byte(token))
	return &v
}

func (w *fixture) signWith(keys ...[]byte) { w.cfg.SigningKeys = func() [][]byte { return keys } }

// deriveToken returns a token that may write a prefix of the bucket b for an hour.
func (w *fixture) deriveToken(t *testing.T, parent, prefix string, perSecond uint32) string {
	t.Helper()
	g := KeyGrant{Role: Write, Bucket: "b", Prefix: prefix, Until: w.now.Add(time.Hour), Rate: perSecond}
	text, _, err := w.sessionOf(parent).Derive(g)
	if err != nil {
		t.Fatal(err)
	}
	return text
}

var oldKey, newKey = []byte("old"), []byte("new")

// Each case changes something while a connection is using a derived token.
func TestDerivedTokenLifetime(t *testing.T) {
	for name, c := range map[string]struct {
		parentLife time.Duration
		change     func(w *fixture, parent string)
		want       Reason
	}{
		"almost expired":  {2 * time.Hour, func(w *fixture, _ string) { w.now = w.now.Add(time.Hour - time.Millisecond) }, 0},
		"expired":         {2 * time.Hour, func(w *fixture, _ string) { w.now = w.now.Add(time.Hour) }, Expired},
		"parent expired":  {time.Minute, func(w *fixture, _ string) { w.now = w.now.Add(time.Minute) }, Expired},
		"parent revoked":  {time.Hour, func(w *fixture, parent string) { w.table, _ = w.table.Revoke(NameOf(parent), w.now) }, UnknownToken},
		"parent unknown":  {time.Hour, func(w *fixture, _ string) { w.table = Table{}.SetByDefault() }, UnknownToken},
		"secret rotated":  {time.Hour, func(w *fixture, _ string) { w.signWith(newKey, oldKey) }, 0},
		"secret removed":  {time.Hour, func(w *fixture, _ string) { w.signWith(newKey) }, UnknownToken},
		"table is behind": {time.Hour, func(w *fixture, _ string) { w.state = Unsynced }, NotSynced},
	} {
		t.Run(name, func(t *testing.T) {
			w := newFixture(t)
			w.signWith(oldKey)
			parent := w.createToken(t, Grant{Role: Write, Until: w.now.Add(c.parentLife)})
			v := w.sessionOf(w.deriveToken(t, parent, "ann/", 0))
			wantRefusal(t, v.AuthorizeKeys(Write, "b", "ann/1"), 0)
			c.change(w, parent)
			wantRefusal(t, v.AuthorizeKeys(Write, "b", "ann/1"), c.want)
			wantRefusal(t, v.CheckReadable("b", "ann/"), c.want)
			wantRefusal(t, v.AuthenticateForKeys(), c.want)
		})
	}
}

func TestAlteredDerivedTokenIsRefused(t *testing.T) {
	w := newFixture(t)
	w.signWith(oldKey)
	text := w.deriveToken(t, "sa_x", "ann/", 0)
	wantRefusal(t, w.sessionOf(text).AuthenticateForKeys(), 0)
	for i := 1; i < len(text); i++ {
		for _, altered := range []string{text[:i], text[:i] + string(text[i]^1) + text[i+1:], text + text[i:]} {
			wantRefusal(t, w.sessionOf(altered).AuthenticateForKeys(), UnknownToken)
		}
	}
}

// The session holds the parent's table entry, which must not become the client's own.
func TestDerivedTokenLacksTheRightsOfItsParent(t *testing.T) {
	w := newFixture(t)
	w.signWith(oldKey)
	for name, parent := range map[string]string{"secret": "sa_x", "": w.createToken(t, Grant{Role: Admin})} {
		v := w.sessionOf(w.deriveToken(t, parent, "ann/", 0))
		wantRefusal(t, v.AuthorizeKeys(Read, "b", "ann/"), 0)
		_, _, renewal := v.Derive(KeyGrant{Role: Read, Bucket: "b", Prefix: "ann/", Until: w.now.Add(time.Minute)})
		for _, err := range []error{
			renewal, v.Authenticate(), v.Authorize(Read, "b"), v.RequireToken(Any, ""), v.AuthorizeKeys(Admin, "b", "ann/"),
		} {
			wantRefusal(t, err, Forbidden)
		}
		if name == "" {
			name = NameOf(parent)
		}
		if v.CanRead("b") || v.Name() != name+" for b/ann/" {
			t.Errorf("the client %q may read the whole bucket: %t", v.Name(), v.CanRead("b"))
		}
	}
}

func TestDerivedRateLimits(t *testing.T) {
	w := newFixture(t)
	w.signWith(oldKey)
	parent := w.createToken(t, Grant{Role: Write, Rate: 5})
	countAllowed := func(prefix string, perSecond uint32) (n int) {
		for range 10 {
			w.now = w.now.Add(time.Millisecond) // each request has a new token
			if w.sessionOf(w.deriveToken(t, parent, prefix, perSecond)).AuthorizeKeys(Read, "b", prefix) == nil {
				n++
			}
		}
		return n
	}
	if ann, bob := countAllowed("ann/", 2), countAllowed("bob/", 0); ann != 2 || bob != 3 {
		t.Errorf("%d and %d requests were allowed, want the token's own 2 and the parent's remaining 3", ann, bob)
	}
	for user := range 1000 {
		countAllowed(strconv.Itoa(user)+"/", 1)
	}
	if kept := len(w.derivedRates.limiters); kept > 210 {
		t.Errorf("%d limiters are kept for 100 users a second", kept)
	}
}
