package access

import (
	"cmp"
	"slices"
	"strings"
	"time"
)

const (
	// useResolution is the precision of [Token.LastUsed]. All nodes round down to the same value, so a busy token changes the
	// table only once in this time.
	useResolution = time.Hour
	// inUsePeriod is how long a token counts as in use after a request. It covers weekly jobs.
	inUsePeriod = 8 * 24 * time.Hour
	// expiryWarning is how long before its expiry a token in use is reported.
	expiryWarning = 14 * 24 * time.Hour
	// shortLifetime is the lifetime up to which a token is meant to expire while in use, as that of a single job.
	shortLifetime = 24 * time.Hour
)

// noteUse records a use of v.token. A session takes the gate's lock for this about once an hour.
func (v *Session) noteUse(now time.Time) {
	const resolution = int64(useResolution / time.Second)
	at := now.Unix() / resolution * resolution
	if v.token.isExpired(now, 0) { // rounding must not make a refused request look like one before the expiry
		at = max(at, v.token.Until.Unix()+1)
	}
	if at <= v.token.LastUsed.Unix() {
		return
	}
	v.token.LastUsed = time.Unix(at, 0)
	v.gate.mu.Lock()
	defer v.gate.mu.Unlock()
	v.gate.uses[v.hash] = v.token.LastUsed
}

// CollectUses returns the tokens that were used later than the node's table says. The caller merges them into that table,
// and later calls return them again until it has done so.
func (g *Gate) CollectUses() Table {
	t, _ := g.cfg.Table()
	used := make(map[Hash]Token)
	g.mu.Lock()
	for hash, at := range g.uses {
		if token, known := t.tokens[hash]; known && !token.Revoked && at.After(token.LastUsed) {
			token.LastUsed = at
			used[hash] = token
		} else {
			delete(g.uses, hash)
		}
	}
	g.mu.Unlock()
	return newTable(Mode{}, used)
}

// needsReplacement reports whether clients are using a token that expires soon, or have recently sent it after its expiry.
func (t Token) needsReplacement(now time.Time) bool {
	idle, lifetime := now.Sub(t.LastUsed), t.Until.Sub(t.Created).Round(time.Minute)
	if t.isExpired(now, 0) {
		return t.LastUsed.After(t.Until) && idle < 2*useResolution
	}
	return lifetime > shortLifetime && t.isExpired(now, -min(expiryWarning, lifetime/2)) && idle < min(inUsePeriod, lifetime/2)
}

// ListExpiring returns the tokens in use that expire soon or have expired, earliest first.
func (t Table) ListExpiring(now time.Time) (expiring []Token) {
	for _, k := range t.tokens {
		if !k.Revoked && k.needsReplacement(now) {
			expiring = append(expiring, k)
		}
	}
	slices.SortFunc(expiring, func(a, b Token) int { return cmp.Or(a.Until.Compare(b.Until), strings.Compare(a.Name, b.Name)) })
	return expiring
}
