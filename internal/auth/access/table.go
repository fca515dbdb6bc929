package access

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/cespare/xxhash/v2"

	"github.com/starling-kv/starling/kv"
)

// Bounds of what is created. Tables merge without one, so that all nodes end alike. A token
// that was revoked stays in the table until it would have ended: a node that was away may
// still have it in force, and would bring it back to who has forgotten it.
const (
	// MaxTokens is how many tokens can be in force at once.
	MaxTokens = 10_000
	// MaxBytes is how large a table may be for another token to enter it: a quarter of what
	// nodes can tell one another at once.
	MaxBytes = 8 << 20
	// lasting is how long a token may live that enters a table of which half is full, so that
	// revoked ones cannot fill it for ever.
	lasting = 366 * 24 * time.Hour
	// keepEnded is for how long a token that has ended stays in the table: clocks differ, and
	// who still uses it is told when it ended.
	keepEnded = 24 * time.Hour
)

// Errors of changes.
var (
	// ErrUnknown says that there is no such token.
	ErrUnknown = errors.New("no token in force has that name: see starling token list")
	// ErrRefused is matched by those that make sense, but cannot be made now.
	ErrRefused = errors.New("nothing was changed")
	errFull    = fmt.Errorf("%w: %d tokens are in force: revoke some, or give programs of one kind a common one", ErrRefused, MaxTokens)
	errLarge   = fmt.Errorf("%w: the tokens fill their table, where those that were revoked stay until they would have ended: make fewer, "+
		"with shorter lives (--ttl), and give many buckets a common beginning (--bucket 'shop-*')", ErrRefused)
	errLasting = fmt.Errorf("%w: half of the table of tokens is full, where those that were revoked stay until they would have ended: "+
		"give this one an end within a year, such as --ttl 720h", ErrRefused)
)

// Order is the last order to open or to close the cluster.
type Order struct {
	Closed bool
	At     kv.HLC // zero: nobody has ordered anything
	By     kv.NodeID
}

// bySetting is the time of the order that is a node's own setting: any other is later.
const bySetting kv.HLC = 1

// BySetting reports whether a node was started with it, and nobody has ordered anything since.
func (o Order) BySetting() bool { return o.At == bySetting }

func (o Order) compare(p Order) int {
	closed := func(o Order) int {
		if o.Closed {
			return 1
		}
		return 0
	}
	return cmp.Or(cmp.Compare(o.At, p.At), cmp.Compare(o.By, p.By), cmp.Compare(closed(o), closed(p)))
}

// Table says which tokens there are, and whether the cluster asks for them. It is a value:
// changes return a new one. The zero Table is that of an open cluster without tokens.
type Table struct {
	order  Order
	tokens map[Hash]Token // never changed
	digest uint64
	size   int // of the encoding, in bytes
}

func newTable(order Order, tokens map[Hash]Token) Table {
	t := Table{order: order, tokens: tokens}
	if len(tokens) > 0 || order != (Order{}) {
		text := t.Append(nil)
		t.digest, t.size = xxhash.Sum64(text), len(text)
	}
	return t
}

// Digest identifies the content of the table.
func (t Table) Digest() uint64 { return t.digest }

// Order returns the last order to open or to close the cluster.
func (t Table) Order() Order { return t.order }

// Closed reports whether the cluster asks for tokens.
func (t Table) Closed() bool { return t.order.Closed }

// Get returns the token of a hash, in force or not.
func (t Table) Get(hash Hash) (Token, bool) {
	token, known := t.tokens[hash]
	return token, known
}

// Tokens returns the tokens in force, by their names.
func (t Table) Tokens(now time.Time) []Token {
	all := slices.DeleteFunc(slices.Collect(maps.Values(t.tokens)), func(k Token) bool { return k.Revoked || k.ended(now, 0) })
	slices.SortFunc(all, func(a, b Token) int {
		return cmp.Or(strings.Compare(a.Name, b.Name), a.Made.Compare(b.Made))
	})
	return all
}

// Merge returns what a node knows that has heard of both tables. It is commutative,
// associative and idempotent.
func (t Table) Merge(o Table) Table {
	switch {
	case t.digest == o.digest || o.digest == 0:
		return t
	case t.digest == 0:
		return o
	}
	order, merged := t.order, make(map[Hash]Token, max(len(t.tokens), len(o.tokens)))
	if order.compare(o.order) < 0 {
		order = o.order
	}
	maps.Copy(merged, t.tokens)
	for hash, token := range o.tokens {
		if known, ok := merged[hash]; ok {
			token = known.merge(token)
		}
		merged[hash] = token
	}
	return newTable(order, merged)
}

// Tidied returns the table without tokens that ended long ago. All nodes leave them out by
// themselves, of what they hold and of what they hear.
func (t Table) Tidied(now time.Time) Table {
	over := func(_ Hash, k Token) bool { return k.ended(now, keepEnded) }
	for hash, token := range t.tokens {
		if over(hash, token) {
			left := maps.Clone(t.tokens)
			maps.DeleteFunc(left, over)
			return newTable(t.order, left)
		}
	}
	return t
}

// Create adds a token, which is known by its hash and named by how its text begins.
func (t Table) Create(hash Hash, name string, g Grant, now time.Time) (Table, error) {
	g, err := g.Checked(now)
	if err != nil {
		return t, err
	}
	t = t.Tidied(now)
	all := t.Tokens(now)
	switch {
	case len(all) >= MaxTokens:
		return t, errFull
	case t.size >= MaxBytes:
		return t, errLarge
	case t.size >= MaxBytes/2 && (g.Until.IsZero() || g.Until.Sub(now) > lasting):
		return t, errLasting
	}
	if slices.ContainsFunc(all, func(k Token) bool { return k.Name == name }) {
		return t, fmt.Errorf("%w: another token begins as this one does: try again", ErrRefused)
	}
	return t.with(hash, Token{Grant: g, Name: name, Made: now.Truncate(time.Millisecond)}), nil
}

// Revoke takes the token of a name out of force, for good.
func (t Table) Revoke(name string, now time.Time) (Table, error) {
	found := false
	for hash, token := range t.tokens {
		if token.Name == name && !token.Revoked && !token.ended(now, 0) {
			t, found = t.with(hash, Token{Grant: Grant{Until: token.Until}, Name: name, Revoked: true}), true
		}
	}
	if !found {
		return t, ErrUnknown
	}
	return t.Tidied(now), nil
}

// Set opens or closes the cluster. by is the node that does so.
func (t Table) Set(closed bool, by kv.NodeID, now time.Time) Table {
	return newTable(Order{Closed: closed, At: t.order.At.Next(now), By: by}, t.tokens)
}

// SetByDefault closes the cluster, unless somebody has ordered anything.
func (t Table) SetByDefault() Table {
	if t.order != (Order{}) {
		return t
	}
	return newTable(Order{Closed: true, At: bySetting}, t.tokens)
}

func (t Table) with(hash Hash, token Token) Table {
	tokens := make(map[Hash]Token, len(t.tokens)+1)
	maps.Copy(tokens, t.tokens)
	tokens[hash] = token
	return newTable(t.order, tokens)
}
