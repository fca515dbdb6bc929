package access

import (
	"bytes"
	"errors"
	"fmt"
	"net/netip"
	"sync"
	"time"

	"github.com/starling-kv/starling/internal/base/fairshare"
)

// Gate authenticates and authorizes the clients on all ports of a node. It is safe for concurrent use.
type Gate struct {
	cfg Config

	mu    sync.Mutex
	rates map[Hash]*limiter  // limiters of the rate-limited tokens that clients have used
	uses  map[Hash]time.Time // times of last use that the table may lack

	derivedRates, byteRates derivedRates
}

// Config holds the dependencies of a [Gate]. Table, Admin and Now are required.
type Config struct {
	// Table returns the current token table, and whether it is in sync with the other nodes.
	Table func() (Table, SyncState)
	// Admin reports whether a token is derived from the cluster secret.
	Admin func(token string) bool
	Now   func() time.Time
	// SigningKeys returns the keys that verify derived tokens. The first one also signs them. By default there are none.
	SigningKeys func() [][]byte
	// CheckLinkToken returns nil if a token belongs to a link of the bucket. By default no token does.
	CheckLinkToken func(bucket, token string) error
	// Open selects the policy [Open] for this node, as long as the table has no mode.
	Open bool
	// IsOwnAddress reports whether the node is configured to listen on an address or to advertise it. See [Gate.IsLocal].
	IsOwnAddress func(netip.Addr) bool
}

// SyncState says whether a node has synchronized its token table with the cluster since it started.
type SyncState uint8

const (
	// Unsynced means that the node may have missed changes to the table while it was down. It accepts only
	// the admin token that is derived from the cluster secret.
	Unsynced SyncState = iota
	// Standalone means that the node belongs to no cluster yet. The node serves its own status and metrics to
	// the clients that need no token.
	Standalone
	// Synced means that the node's token table is up to date, so all requests are checked against it.
	Synced
)

// NewGate returns the gate for a node.
func NewGate(c Config) *Gate {
	if c.SigningKeys == nil {
		c.SigningKeys = func() [][]byte { return nil }
	}
	return &Gate{
		cfg: c, rates: make(map[Hash]*limiter), uses: make(map[Hash]time.Time),
		derivedRates: derivedRates{limiters: make(map[derivedToken]*limiter)},
		byteRates:    derivedRates{limiters: make(map[derivedToken]*limiter)},
	}
}

// NewSession returns the session of a new connection, which has presented no token yet.
func (g *Gate) NewSession() Session { return Session{gate: g} }

// limiter returns this node's rate limiter for a token, and creates it if necessary.
func (g *Gate) limiter(hash Hash, t Table, perSecond uint32) *limiter {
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
	l := newLimiter(perSecond, g.cfg.Now())
	g.rates[hash] = l
	return l
}

// Session is the authentication state of one connection. Only one goroutine may use it at a time, but another
// goroutine may use a copy.
type Session struct {
	gate    *Gate
	isLocal bool
	// The token that the client presented. Copies of the session share the slice, so it is replaced and never
	// modified.
	presented []byte
	endUser   fairshare.User // set once a derived token has been verified

	hash   Hash
	hashed bool
	// token caches the table entry of the presented token, or of a derived token's parent. The cache is valid as
	// long as the token table's digest equals the field digest below.
	token   Token
	found   bool
	digest  uint64
	limiter *limiter
	derived *derivedToken // the verified content of a derived token that has a rate or limits; never modified
}

// SetToken sets the token for later requests. An empty token clears it.
func (v *Session) SetToken(token []byte) {
	if !bytes.Equal(token, v.presented) {
		*v = Session{gate: v.gate, isLocal: v.isLocal, presented: bytes.Clone(token)}
	}
}

// HasToken reports whether the client has presented a token.
func (v *Session) HasToken() bool { return len(v.presented) > 0 }

// The names in logs of the admin token and of an invalid token.
const (
	nameSecret  = "secret"
	nameUnknown = "unknown"
)

// Name returns the identity that the client claims, for logs: the public prefix of its token, or "secret" for
// the admin token.
func (v *Session) Name() string {
	switch text := string(v.presented); {
	case text == "":
		return "nobody"
	case v.HasDerivedToken():
		return v.describeDerived()
	case IsName(NameOf(text)), v.LinkID() != 0:
		return NameOf(text)
	case v.gate.cfg.Admin(text):
		return nameSecret
	}
	return nameUnknown
}

// Authorize returns nil if the client has the needed role in bucket, and a [*RefusedError] otherwise. An
// empty bucket means all buckets. The call counts against the token's rate limit.
func (v *Session) Authorize(needs Role, bucket string) error {
	if v.AllowsAll(needs) {
		return nil
	}
	if needs == Link {
		return v.authorizeLink(bucket)
	}
	err := v.RequireToken(needs, bucket)
	if err != nil && v.AllowsAll(needs) { // the node has just learned that the client needs no token
		return nil
	}
	return err
}

// CanRead reports whether the client may read a bucket. Listings use it to omit the other buckets, so it does
// not count against the rate limit.
func (v *Session) CanRead(bucket string) bool { return v.CheckReadable(bucket, "") == nil }

// RequireToken is like Authorize, but requires a token under every [Policy]. It guards the creation of tokens.
// Otherwise anyone could create a token while the cluster is open, and use it after it is closed.
func (v *Session) RequireToken(needs Role, bucket string) error {
	admin, err := v.identify()
	if admin || err != nil {
		return err
	}
	if err := v.checkRole(needs, bucket); err != nil {
		return err
	}
	return v.checkRate()
}

func (v *Session) checkRole(needs Role, bucket string) error {
	if !v.token.Allows(needs, bucket) {
		return &RefusedError{Reason: Forbidden, Needs: needs, Bucket: bucket, Token: v.token}
	}
	return nil
}

// Authenticate returns nil if the client's token is valid or none is needed, and a [*RefusedError] otherwise.
func (v *Session) Authenticate() error {
	if v.AllowsAll(Any) {
		return nil
	}
	_, err := v.identify()
	if err != nil && v.AllowsAll(Any) {
		return nil
	}
	return err
}

// identify reports whether the client presented the admin token that is derived from the cluster secret. Any
// other token is looked up in the token table, and causes an error unless it is valid. A derived token always
// causes an error, so every check that is not about particular keys refuses it.
func (v *Session) identify() (admin bool, err error) {
	if v.HasDerivedToken() {
		d, err := v.identifyDerived()
		if err != nil {
			return false, err
		}
		return false, &RefusedError{Reason: Forbidden, Derived: new(d.KeyGrant)}
	}
	t, state := v.gate.cfg.Table()
	switch {
	case len(v.presented) > 0 && !bytes.HasPrefix(v.presented, []byte(tokenPrefix)) && v.gate.cfg.Admin(string(v.presented)):
		return true, nil
	case state != Synced:
		return false, &RefusedError{Reason: NotSynced, RetryAfter: time.Second}
	case len(v.presented) == 0:
		return false, &RefusedError{Reason: NoToken}
	}
	if !v.hashed {
		v.hash, v.hashed = HashOf(v.presented), true
	}
	if !v.loadToken(t) {
		return false, &RefusedError{Reason: UnknownToken}
	}
	now := v.gate.cfg.Now()
	v.noteUse(now)
	if v.token.isExpired(now, 0) {
		return false, &RefusedError{Reason: Expired, Token: v.token}
	}
	return false, nil
}

// loadToken sets v.token to the table entry for v.hash, and reports whether it exists and is not revoked.
func (v *Session) loadToken(t Table) bool {
	if v.digest != t.digest || !v.found {
		v.token, v.found = t.tokens[v.hash]
		v.digest, v.limiter = t.digest, nil
	}
	return v.found && !v.token.Revoked
}

// checkRate counts a request, and refuses it if it exceeds the token's rate limit.
func (v *Session) checkRate() error {
	if v.token.Rate == 0 {
		return nil
	}
	if wait := v.loadLimiter().admit(1, v.gate.cfg.Now()); wait > 0 {
		return &RefusedError{Reason: RateLimited, Token: v.token, RetryAfter: wait}
	}
	return nil
}

// loadLimiter returns the limiter of v.token, which must have a rate.
func (v *Session) loadLimiter() *limiter {
	if v.limiter == nil {
		t, _ := v.gate.cfg.Table()
		v.limiter = v.gate.limiter(v.hash, t, v.token.Rate)
	}
	return v.limiter
}

// Reason is the reason why a request was refused.
type Reason uint8

// The reasons for a refusal.
const (
	NoToken      Reason = iota + 1 // the client presented no token
	UnknownToken                   // the token does not exist or was revoked
	Expired
	Forbidden       // the token does not allow the request
	RateLimited     // the token's rate limit was exceeded
	NotSynced       // the node has just started and has not synchronized its token table
	ByteRateLimited // a derived token's limit on bytes per second was exceeded
)

// RefusedError explains why a request was refused, and what the client can do about it.
type RefusedError struct {
	Reason     Reason
	Needs      Role          // the missing role, if the reason is Forbidden
	Bucket     string        // the bucket in which the role is missing; empty means all buckets
	Token      Token         // the presented token, if it is in the table
	Derived    *KeyGrant     // set instead of the three fields above if a derived token was refused
	RetryAfter time.Duration // when to retry; zero if a retry would not help
}

// Error returns a one-line message, which never contains the full token.
func (r *RefusedError) Error() string {
	if r.Derived != nil {
		return r.Derived.explainRefusal(r.Reason)
	}
	switch r.Reason {
	case NoToken:
		return "an access token is required: an admin can create one with starling token create"
	case UnknownToken:
		return "the access token is not known or was revoked: an admin can create a new one with starling token create"
	case Expired:
		return fmt.Sprintf("the access token %s... expired on %s: an admin can create a new one with starling token create",
			r.Token.Name, r.Token.Until.UTC().Format(time.DateTime))
	case Forbidden:
		return fmt.Sprintf("this needs the role %v for %s, but the access token %s... has %v", r.Needs, r.scope(), r.Token.Name, r.Token.Grant)
	case RateLimited:
		return fmt.Sprintf("rate limit exceeded: the access token %s... allows %d requests a second per node", r.Token.Name, r.Token.Rate)
	case ByteRateLimited: // applies only to derived tokens
	case NotSynced:
		return "this node has just started and has not synchronized its access tokens yet: use another node, or retry shortly"
	}
	return "refused"
}

// IsTransient reports whether a request was refused only because the node has just started and has not
// synchronized its token table. Such a refusal says nothing about the client's token.
func IsTransient(err error) bool {
	r, ok := errors.AsType[*RefusedError](err)
	return ok && r.Reason == NotSynced
}

func (r *RefusedError) scope() string {
	if r.Bucket == "" {
		return "all buckets"
	}
	return "bucket " + r.Bucket
}
