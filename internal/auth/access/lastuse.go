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
)

// noteUse records a use of v.token. A session takes the gate's lock for this about once an hour.
func (v *Session) noteUse(now time.Time) {
	if now.Unix() < v.token.LastUsed.Unix()+int64(useResolution/time.Second) {
		return
	}
	v.token.LastUsed = now.Truncate(useResolution)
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

// ListExpiring returns the tokens in use that expire within two weeks, earliest first. An expired token stays in the list
// only while clients keep sending it, because it cannot be revoked to end the warning.
func (t Table) ListExpiring(now time.Time) (expiring []Token) {
	for _, k := range t.tokens {
		period := inUsePeriod
		if k.isExpired(now, 0) {
			period = 2 * useResolution
		}
		if !k.Revoked && k.isExpired(now, -expiryWarning) && now.Sub(k.LastUsed) < period {
			expiring = append(expiring, k)
		}
	}
	slices.SortFunc(expiring, func(a, b Token) int { return cmp.Or(a.Until.Compare(b.Until), strings.Compare(a.Name, b.Name)) })
	return expiring
}
