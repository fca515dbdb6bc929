package access

import (
	"bytes"
	"sync"
	"time"

	"golang.org/x/time/rate"
)

// Gate judges those who come to the ports of a node. It is safe for concurrent use.
type Gate struct {
	cfg Config

	mu    sync.Mutex
	rates map[Hash]*rate.Limiter // of tokens that have a rate and were shown
}

// Config says what a [Gate] goes by. All fields are needed.
type Config struct {
	// Table returns the table of the moment, and whether the others may know of changes to it.
	Table func() (Table, Hearing)
	// Admin reports whether a token derives from the cluster's secret.
	Admin func(token string) bool
	Now   func() time.Time
}

// Hearing says how a node that has started stands to what the others know.
type Hearing uint8

const (
	// Unheard is a node that has not heard yet what became of the table while it was away: only
	// admins by the secret get in.
	Unheard Hearing = iota
	// Apart is one that belongs to no cluster yet: it tells of itself alone, unless it is closed.
	Apart
	// Heard is one that goes by its table.
	Heard
)

// NewGate returns the gate of a node.
func NewGate(c Config) *Gate { return &Gate{cfg: c, rates: make(map[Hash]*rate.Limiter)} }

// Closed reports whether the cluster asks for tokens, as far as this node knows.
func (g *Gate) Closed() bool {
	t, _ := g.cfg.Table()
	return t.Closed()
}

// LetsAll reports whether everybody may do what needs a role: the cluster is open, and the
// node would know if it were not.
func (g *Gate) LetsAll(needs Role) bool {
	t, heard := g.cfg.Table()
	return !t.Closed() && (heard == Heard || heard == Apart && (needs == Any || needs == Metrics))
}

// Visitor returns who has just come, and has shown nothing yet.
func (g *Gate) Visitor() Visitor { return Visitor{gate: g} }

// limiter returns what counts the requests with a token on this node.
func (g *Gate) limiter(hash Hash, t Table, perSecond uint32) *rate.Limiter {
	g.mu.Lock()
	defer g.mu.Unlock()
	if l := g.rates[hash]; l != nil {
		return l
	}
	for old := range g.rates {
		if k, known := t.tokens[old]; !known || k.Revoked {
			delete(g.rates, old)
		}
	}
	l := rate.NewLimiter(rate.Limit(perSecond), int(perSecond))
	g.rates[hash] = l
	return l
}

// Visitor is who is at the other end of a connection. One goroutine uses it at a time; a
// copy can be used by another.
type Visitor struct {
	gate  *Gate
	shown []byte // a copy goes on with it, so it is replaced and never changed

	hash    Hash
	hashed  bool
	token   Token // of the hash, in the table with the digest that follows
	known   bool
	digest  uint64
	limiter *rate.Limiter
}

// Show has the visitor show a token from now on, or none.
func (v *Visitor) Show(token []byte) {
	if !bytes.Equal(token, v.shown) {
		*v = Visitor{gate: v.gate, shown: bytes.Clone(token)}
	}
}

// Shows reports whether the visitor shows anything.
func (v *Visitor) Shows() bool { return len(v.shown) > 0 }

// Name says who the visitor claims to be, for logs: how its token begins, or "secret".
func (v *Visitor) Name() string {
	switch text := string(v.shown); {
	case text == "":
		return "nobody"
	case IsName(NameOf(text)):
		return NameOf(text)
	case v.gate.cfg.Admin(text):
		return "secret"
	}
	return "unknown"
}

// May returns nil if the visitor may do what needs a role in a bucket, or, if that is empty,
// in all of them; otherwise a [*RefusedError]. It counts as a request.
func (v *Visitor) May(needs Role, bucket string) error {
	if v.gate.LetsAll(needs) {
		return nil
	}
	err := v.Proves(needs, bucket)
	if err != nil && v.gate.LetsAll(needs) { // the node has just heard so
		return nil
	}
	return err
}

// Sees reports whether the visitor may read a bucket. It counts as no request: lists leave
// out what it may not read.
func (v *Visitor) Sees(bucket string) bool {
	if v.gate.LetsAll(Any) {
		return true
	}
	admin, err := v.identify()
	return admin || err == nil && v.token.May(Read, bucket)
}

// Proves is like May, but demands a token in an open cluster, too. It guards the making of
// tokens: they would stay valid after the cluster is closed.
func (v *Visitor) Proves(needs Role, bucket string) error {
	admin, err := v.identify()
	if admin || err != nil {
		return err
	}
	if !v.token.May(needs, bucket) {
		return &RefusedError{Why: Lacks, Needs: needs, Bucket: bucket, Token: v.token}
	}
	return v.count()
}

// Known returns nil if the token that the visitor shows is in force; otherwise a [*RefusedError].
func (v *Visitor) Known() error {
	if v.gate.LetsAll(Any) {
		return nil
	}
	_, err := v.identify()
	if err != nil && v.gate.LetsAll(Any) {
		return nil
	}
	return err
}

// identify finds the token that the visitor shows, unless that is an admin's by the secret.
func (v *Visitor) identify() (admin bool, err error) {
	t, heard := v.gate.cfg.Table()
	switch {
	case len(v.shown) > 0 && !bytes.HasPrefix(v.shown, []byte(tokenPrefix)) && v.gate.cfg.Admin(string(v.shown)):
		return true, nil
	case heard != Heard:
		return false, &RefusedError{Why: NotHeard, After: time.Second}
	case len(v.shown) == 0:
		return false, &RefusedError{Why: ShowsNone}
	}
	if !v.hashed {
		v.hash, v.hashed = HashOf(v.shown), true
	}
	if v.digest != t.digest || !v.known {
		v.token, v.known = t.tokens[v.hash]
		v.digest, v.limiter = t.digest, nil
	}
	switch {
	case !v.known || v.token.Revoked:
		return false, &RefusedError{Why: Unknown}
	case v.token.ended(v.gate.cfg.Now(), 0):
		return false, &RefusedError{Why: Expired, Token: v.token}
	}
	return false, nil
}

// count refuses a request that is one too many.
func (v *Visitor) count() error {
	if v.token.Rate == 0 {
		return nil
	}
	if v.limiter == nil {
		t, _ := v.gate.cfg.Table()
		v.limiter = v.gate.limiter(v.hash, t, v.token.Rate)
	}
	now := v.gate.cfg.Now()
	if v.limiter.AllowN(now, 1) {
		return nil
	}
	next := v.limiter.ReserveN(now, 1)
	after := next.DelayFrom(now)
	next.CancelAt(now)
	return &RefusedError{Why: TooMany, Token: v.token, After: max(after, time.Millisecond)}
}
