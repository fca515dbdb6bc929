package access

import (
	"strings"
	"testing"
	"time"
)

func TestLastUseAndExpiryWarning(t *testing.T) {
	const day = 24 * time.Hour
	w := newFixture(t)
	w.signWith(oldKey)
	parent := w.createToken(t, Grant{Role: Write, Label: "shop", Until: w.now.Add(30 * day)})
	v := w.sessionOf(parent)
	for _, step := range []struct {
		at          time.Duration
		uses, warns bool
	}{
		{15 * day, true, false},
		{16 * day, false, true},
		{24 * day, false, false},
		{29 * day, true, true},
		{30 * day, false, false},
		{30*day + time.Hour, true, true},
	} {
		if w.now = epoch.Add(step.at); step.uses {
			_ = v.Authenticate()
		}
		w.table = w.table.Merge(w.CollectUses())
		if got := w.table.ListExpiring(w.now); (len(got) == 1) != step.warns || w.CollectUses().Digest() != 0 {
			t.Errorf("%+v: got %+v, with the unstored uses %v", step, got, w.uses)
		}
	}
}

func TestExpiryWarningFollowsLifetime(t *testing.T) {
	for lifetime, warnsEarly := range map[time.Duration]bool{8 * time.Second: false, 24 * time.Hour: false, 7 * 24 * time.Hour: true} {
		w := newFixture(t)
		text := w.createToken(t, Grant{Role: Write, Until: w.now.Add(lifetime)})
		v := w.sessionOf(text)
		for _, step := range []struct {
			at          time.Duration
			uses, warns bool
		}{{0, true, false}, {lifetime - time.Second, true, warnsEarly}, {lifetime, false, false}, {lifetime, true, true}} {
			if w.now = epoch.Add(step.at); step.uses {
				_ = v.Authenticate()
			}
			if w.table = w.table.Merge(w.CollectUses()); (len(w.table.ListExpiring(w.now)) == 1) != step.warns {
				t.Errorf("lifetime %v: want %+v", lifetime, step)
			}
		}
		if revoked, err := w.table.Revoke(NameOf(text), w.now); err != nil || len(revoked.Merge(w.table).ListExpiring(w.now)) > 0 {
			t.Errorf("revoking the expired token does not end the warning: %v", err)
		}
	}
}

func TestDerivedTokenCountsAsUseOfItsParent(t *testing.T) {
	w := newFixture(t)
	w.signWith(oldKey)
	hour := w.now.Truncate(time.Hour).Add(2 * time.Hour)
	parent := w.createToken(t, Grant{Role: Write})
	w.now = hour.Add(-time.Minute)
	v := w.sessionOf(w.deriveToken(t, parent, "ann/", 0))
	w.now = hour.Add(time.Minute)
	wantRefusal(t, v.AuthorizeKeys(Read, "b", "ann/"), 0)
	used := w.CollectUses()
	if got := used.Tokens(w.now)[0].LastUsed; !got.Equal(hour) {
		t.Errorf("the last use is %v, want %v", got, hour)
	}
	if revoked, _ := w.table.Revoke(NameOf(parent), w.now); len(revoked.Merge(used).Tokens(w.now)) > 0 {
		t.Error("a use has undone a revocation")
	}
}

func TestLaterUseWinsMerge(t *testing.T) {
	for _, label := range []string{"", "shop"} {
		old := Token{Grant: Grant{Role: Read, Label: label}}
		for hour := range 500 {
			next := old
			next.LastUsed = epoch.Truncate(time.Hour).Add(time.Duration(hour) * time.Hour)
			got, err := readToken(old.merge(next).merge(old).appendEncoding(nil))
			if err != nil || !got.LastUsed.Equal(next.LastUsed) || got.Label != label {
				t.Fatalf("got %+v, %v; want %+v", got, err, next)
			}
			old = next
		}
	}
}

func TestInvalidLabelsAreRefused(t *testing.T) {
	for _, label := range []string{"a\nb", "\x1b[2J", strings.Repeat("a", MaxLabelBytes+1)} {
		if _, err := (Grant{Role: Read, Label: label}).Normalize(epoch); err == nil {
			t.Errorf("%q was accepted", label)
		}
	}
}
