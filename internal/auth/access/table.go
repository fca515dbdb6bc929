package access

import (
	"bytes"
	"cmp"
	"encoding/binary"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/cespare/xxhash/v2"

	"github.com/starling-kv/starling/internal/base/wire"
	"github.com/starling-kv/starling/kv"
)

// Limits on the size of the token table. They apply only when a token is created. Merging two nodes' tables
// ignores them, so that all nodes converge.
//
// Revoked tokens take up space too. A revoked token stays in the table until its expiry, so that a node that
// missed the revocation cannot bring the token back.
const (
	// MaxTokens is the number of tokens that can be valid at the same time.
	MaxTokens = 10_000
	// MaxBytes is the encoded size at which a token table accepts no new token. It is a quarter of the size
	// limit for messages between nodes.
	MaxBytes = 8 << 20
	// maxLifeWhenHalfFull limits the lifetime of new tokens once the table is half full. A revoked token
	// stays in the table until it expires, so tokens without an expiry could otherwise fill the table
	// permanently.
	maxLifeWhenHalfFull = 366 * 24 * time.Hour
	// expiredRetention is how long an expired token stays in the table. This tolerates clock skew, and lets a
	// node tell a client when its token expired.
	expiredRetention = 24 * time.Hour
)

// Errors returned by changes to a table.
var (
	// ErrUnknown means that no valid token has the given name.
	ErrUnknown = errors.New("no valid token has that name: see starling token list")
	// ErrRefused is wrapped by the errors of changes that are valid but cannot be made now.
	ErrRefused       = errors.New("nothing was changed")
	errTooManyTokens = fmt.Errorf("%w: the limit of %d tokens is reached: revoke some, or let similar clients share one",
		ErrRefused, MaxTokens)
	errTableFull = fmt.Errorf("%w: the token table is full, and revoked tokens stay in it until they expire: create fewer tokens, "+
		"with shorter lifetimes (--ttl), and name many buckets by a common prefix (--bucket 'shop-*')", ErrRefused)
	errExpiryRequired = fmt.Errorf("%w: the token table is half full, and revoked tokens stay in it until they expire: "+
		"let this token expire within a year, for example with --ttl 720h", ErrRefused)
)

// Mode records the latest command that turned authentication on or off.
type Mode struct {
	AuthRequired bool
	At           kv.HLC // when authentication was last turned on or off; zero if never
	By           kv.NodeID
}

// defaultModeTime is the timestamp of an authentication setting that comes from a node's configuration. Every
// command that turns authentication on or off has a later timestamp, and so overrides it.
const defaultModeTime kv.HLC = 1

// IsDefault reports whether the mode comes from a node's configuration and no command has changed it since.
func (o Mode) IsDefault() bool { return o.At == defaultModeTime }

func (o Mode) compare(p Mode) int {
	closed := func(o Mode) int {
		if o.AuthRequired {
			return 1
		}
		return 0
	}
	return cmp.Or(cmp.Compare(o.At, p.At), cmp.Compare(o.By, p.By), cmp.Compare(closed(o), closed(p)))
}

// Table holds the access tokens of a cluster and its authentication mode. It is immutable: changes return a
// new Table. The zero Table has no tokens and no mode. See [Table.Policy].
type Table struct {
	mode   Mode
	tokens map[Hash]Token // never modified after construction
	digest uint64
	size   int // size of the encoding in bytes
}

func newTable(mode Mode, tokens map[Hash]Token) Table {
	t := Table{mode: mode, tokens: tokens}
	if len(tokens) > 0 || mode != (Mode{}) {
		text := t.Append(nil)
		t.digest, t.size = xxhash.Sum64(text), len(text)
	}
	return t
}

// Digest returns a hash of the table's contents.
func (t Table) Digest() uint64 { return t.digest }

// Mode returns the latest command that turned authentication on or off.
func (t Table) Mode() Mode { return t.mode }

// AuthRequired reports whether authentication is on.
func (t Table) AuthRequired() bool { return t.mode.AuthRequired }

// Get returns the token with the given hash, even if it is revoked or expired.
func (t Table) Get(hash Hash) (Token, bool) {
	token, known := t.tokens[hash]
	return token, known
}

// Tokens returns the valid tokens, sorted by name.
func (t Table) Tokens(now time.Time) []Token {
	all := slices.DeleteFunc(slices.Collect(maps.Values(t.tokens)), func(k Token) bool { return k.Revoked || k.isExpired(now, 0) })
	slices.SortFunc(all, func(a, b Token) int {
		return cmp.Or(strings.Compare(a.Name, b.Name), a.Created.Compare(b.Created))
	})
	return all
}

// Merge returns a table that combines t and o. It is commutative, associative and idempotent.
func (t Table) Merge(o Table) Table {
	switch {
	case t.digest == o.digest || o.digest == 0:
		return t
	case t.digest == 0:
		return o
	}
	mode, merged := t.mode, make(map[Hash]Token, max(len(t.tokens), len(o.tokens)))
	if mode.compare(o.mode) < 0 {
		mode = o.mode
	}
	maps.Copy(merged, t.tokens)
	for hash, token := range o.tokens {
		if known, ok := merged[hash]; ok {
			token = known.merge(token)
		}
		merged[hash] = token
	}
	return newTable(mode, merged)
}

// Tidied returns the table without the tokens that expired more than expiredRetention ago. Every node applies
// it independently, both to its own table and to the tables that it receives.
func (t Table) Tidied(now time.Time) Table {
	expired := func(_ Hash, k Token) bool { return k.isExpired(now, expiredRetention) }
	for hash, token := range t.tokens {
		if expired(hash, token) {
			left := maps.Clone(t.tokens)
			maps.DeleteFunc(left, expired)
			return newTable(t.mode, left)
		}
	}
	return t
}

// Create returns the table with a new token, given the hash of the token's text and its name (see [NameOf]).
func (t Table) Create(hash Hash, name string, g Grant, now time.Time) (Table, error) {
	g, err := g.Normalize(now)
	if err != nil {
		return t, err
	}
	t = t.Tidied(now)
	all := t.Tokens(now)
	switch {
	case len(all) >= MaxTokens:
		return t, errTooManyTokens
	case t.size >= MaxBytes:
		return t, errTableFull
	case t.size >= MaxBytes/2 && (g.Until.IsZero() || g.Until.Sub(now) > maxLifeWhenHalfFull):
		return t, errExpiryRequired
	}
	if slices.ContainsFunc(all, func(k Token) bool { return k.Name == name }) {
		return t, fmt.Errorf("%w: another token has the same name: try again", ErrRefused)
	}
	return t.withToken(hash, Token{Grant: g, Name: name, Created: now.Truncate(time.Millisecond)}), nil
}

// Revoke returns the table with the named token permanently revoked.
func (t Table) Revoke(name string, now time.Time) (Table, error) {
	found := false
	for hash, token := range t.tokens {
		if token.Name == name && !token.Revoked && !token.isExpired(now, expiredRetention) {
			t, found = t.withToken(hash, Token{Grant: Grant{Until: token.Until}, Name: name, Revoked: true}), true
		}
	}
	if !found {
		return t, ErrUnknown
	}
	return t.Tidied(now), nil
}

// Set returns the table with authentication turned on (if closed is true) or off. The argument by is the node
// that received the command.
func (t Table) Set(closed bool, by kv.NodeID, now time.Time) Table {
	return newTable(Mode{AuthRequired: closed, At: t.mode.At.Next(now), By: by}, t.tokens)
}

// SetByDefault returns the table with authentication turned on, unless the table already has a setting,
// whether on or off.
func (t Table) SetByDefault() Table {
	if t.mode != (Mode{}) {
		return t
	}
	return newTable(Mode{AuthRequired: true, At: defaultModeTime}, t.tokens)
}

func (t Table) withToken(hash Hash, token Token) Table {
	tokens := make(map[Hash]Token, len(t.tokens)+1)
	maps.Copy(tokens, t.tokens)
	tokens[hash] = token
	return newTable(t.mode, tokens)
}

// tableVersion is the first byte of an encoded table. Later releases may append fields to a token without
// changing the version, and this release preserves such fields. A table with a different version must not be
// read.
const tableVersion = 1

// Limits on decoded tables. A table that exceeds them is corrupt.
const (
	maxEntries    = 1 << 20
	maxEntryBytes = 64 << 10
	minEntryBytes = len(Hash{}) + 1 // smallest size of an encoded entry
)

// Append appends the encoding of t to dst. Equal tables have equal encodings.
func (t Table) Append(dst []byte) []byte {
	dst = wire.AppendBool(append(dst, tableVersion), t.mode.AuthRequired)
	dst = binary.BigEndian.AppendUint64(binary.BigEndian.AppendUint64(dst, uint64(t.mode.At)), uint64(t.mode.By))
	dst = binary.AppendUvarint(dst, uint64(len(t.tokens)))
	hashes := slices.SortedFunc(maps.Keys(t.tokens), func(a, b Hash) int { return bytes.Compare(a[:], b[:]) })
	var entry []byte
	for _, hash := range hashes {
		entry = t.tokens[hash].appendEncoding(entry[:0])
		dst = wire.AppendBytes(append(dst, hash[:]...), entry)
	}
	return dst
}

// Decode parses the output of [Table.Append]. Empty input yields the zero Table.
func Decode(b []byte) (Table, error) {
	if len(b) == 0 {
		return Table{}, nil
	}
	rd := wire.NewReader(b)
	if v := rd.Byte(); v != tableVersion {
		return Table{}, fmt.Errorf("decode the table of access tokens: version %d comes from a later release: upgrade this node", v)
	}
	mode := Mode{AuthRequired: rd.Bool(), At: kv.HLC(rd.Uint64()), By: kv.NodeID(rd.Uint64())}
	tokens := make(map[Hash]Token)
	var last Hash
	for i := range rd.Count(minEntryBytes, maxEntries) {
		var hash Hash
		for at := 0; at < len(hash); at += 8 {
			binary.BigEndian.PutUint64(hash[at:], rd.Uint64())
		}
		token, err := readToken(rd.Bytes(maxEntryBytes))
		rd.RejectIf(err != nil || i > 0 && bytes.Compare(hash[:], last[:]) <= 0)
		tokens[hash], last = token, hash
	}
	if err := rd.Close(); err != nil {
		return Table{}, fmt.Errorf("decode the table of access tokens: %w", err)
	}
	return newTable(mode, tokens), nil
}

func (t Token) appendEncoding(dst []byte) []byte {
	dst = wire.AppendBool(wire.AppendString(dst, t.Name), t.Revoked)
	dst = binary.AppendUvarint(appendTime(appendTime(append(dst, byte(t.Role)), t.Created), t.Until), uint64(t.Rate))
	dst = wire.AppendList(dst, t.Buckets, wire.AppendString)
	if t.Label == "" && t.LastUsed.IsZero() && t.unknownFields == "" {
		return dst // as release 0.5 encodes it, so that the digests agree
	}
	// The time has a fixed width, so that encodings sort by it. See [Token.merge].
	dst = binary.BigEndian.AppendUint64(wire.AppendString(dst, t.Label), uint64(max(0, t.LastUsed.Unix())))
	return append(dst, t.unknownFields...)
}

func readToken(b []byte) (Token, error) {
	rd := wire.NewReader(b)
	t := Token{Name: rd.String(nameLength), Revoked: rd.Bool()}
	t.Role, t.Created, t.Until, t.Rate = Role(rd.Byte()), readTime(rd), readTime(rd), uint32(min(rd.Uvarint(), MaxRate))
	t.Buckets = wire.ReadList(rd, 1, MaxPatterns, func() string { return rd.String(kv.MaxBucketBytes + 1) })
	if rest := rd.Rest(); len(rest) > 0 && rd.Err() == nil {
		rd = wire.NewReader(rest)
		t.Label = rd.String(MaxLabelBytes)
		if seconds := rd.Uint64(); seconds != 0 {
			t.LastUsed = time.Unix(int64(min(seconds, 1<<40)), 0)
		}
		t.unknownFields = string(rd.Rest())
	}
	return t, rd.Err()
}

// appendTime appends a time in Unix milliseconds. The zero time is encoded as 0.
func appendTime(dst []byte, at time.Time) []byte {
	if at.IsZero() {
		return binary.AppendUvarint(dst, 0)
	}
	return binary.AppendUvarint(dst, uint64(max(1, at.UnixMilli())))
}

func readTime(rd *wire.Reader) time.Time {
	ms := rd.Uvarint()
	if ms == 0 {
		return time.Time{}
	}
	return time.UnixMilli(int64(min(ms, 1<<50)))
}
