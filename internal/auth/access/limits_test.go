package access

import (
	"strings"
	"testing"
	"time"
)

func TestByteRateOutlastsTheToken(t *testing.T) {
	w := newFixture(t)
	w.signWith(oldKey)
	limits := Limits{MaxValue: 7, ByteRate: 2000, NoOverrides: true}
	for second := range 12 {
		w.now = epoch.Add(time.Duration(second) * time.Second)
		text, _, err := w.sessionOf("sa_x").Derive(KeyGrant{Limits: limits, Role: Read, Bucket: "b", Prefix: "a", Until: w.now.Add(time.Hour)})
		v := w.sessionOf(text)
		if err != nil || v.AuthenticateForKeys() != nil || v.Limits() != limits || !strings.HasPrefix(text, "sd_Ag") {
			t.Fatalf("%s has the limits %+v, and must have version 2: %v", text, v.Limits(), err)
		}
		if err := v.AdmitBytes(21_000); (err == nil) != (second%10 == 0) {
			t.Errorf("second %d: %v", second, err)
		}
	}
	if text := w.deriveToken(t, "sa_x", "a", 5); !strings.HasPrefix(text, "sd_AQ") {
		t.Errorf("release 0.5 would refuse %s, which has no limits", text)
	}
}

// A client that requests page after page gets its full rate and no more, and is never refused.
func TestPagesFollowTheRate(t *testing.T) {
	for _, rate := range []int{1, 2, 3, 20, 1000} {
		for _, isDerived := range []bool{false, true} {
			w := newFixture(t)
			w.signWith(oldKey)
			v := w.sessionOf(w.createToken(t, Grant{Role: Write, Rate: uint32(rate)}))
			if isDerived {
				v = w.sessionOf(w.deriveToken(t, "sa_x", "a/", uint32(rate)))
			}
			for keys := 0; keys < 100*rate; keys += 1 + v.TakeSpare(499) {
				wantRefusal(t, v.AuthorizeKeys(Read, "b", "a/"), 0)
				w.now = w.now.Add(v.SpareDelay())
			}
			if took := w.now.Sub(epoch); took < 99*time.Second || took > 101*time.Second {
				t.Errorf("rate %d, derived %t: took %v, want 100s", rate, isDerived, took)
			}
			wantRefusal(t, v.AdmitKeys(5000), 0)
			wantRefusal(t, v.AdmitKeys(1), RateLimited)
		}
	}
}
