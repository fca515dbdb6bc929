package vclock

import (
	"crypto/hkdf"
	"crypto/hmac"
	"crypto/sha256"
	"encoding/base64"
	"encoding/binary"
	"errors"
	"fmt"
	"hash"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/cespare/xxhash/v2"

	"github.com/starling-kv/starling/internal/base/wire"
)

// Token is the causal context that a client carries from one request for a key to the next. It holds two
// version vectors. Seen says which values the client's next write may replace. Floor says which writes its
// next reads must reflect.
//
// The two can differ after a write, because the reply does not return other writers' siblings. Floor covers
// those siblings, but Seen must not: replacing values that the client has not read would destroy acknowledged
// writes.
//
// Reap is the number of the partition's latest round of tombstone garbage collection when the token was
// issued. After a later round, replicas may no longer remember all the writes in Floor.
type Token struct {
	Seen, Floor Clock
	Reap        uint64
	// Attempts gives the write ids of those dots in Seen that a majority of the replicas may have lacked when the token
	// was issued. A retry may store such a write again under another dot. The id lets the client's next write
	// replace that copy too, even if the replica with the first dot is unreachable. There are at most [MaxAttempts].
	Attempts []Attempt
}

// Attempt is a dot under which the write with the given id was stored.
type Attempt struct {
	WriteID [16]byte
	Dot     Dot
}

// MaxAttempts limits [Token.Attempts]. It exceeds the number of siblings that a key can hold. Each attempt adds about
// 34 characters to a token's text.
const MaxAttempts = 128

// AppendAttempts appends the encoding of a list of 1 to [MaxAttempts] attempts.
func AppendAttempts(dst []byte, all []Attempt) []byte {
	dst = binary.AppendUvarint(dst, uint64(len(all)))
	for _, a := range all {
		dst = AppendDot(append(dst, a.WriteID[:]...), a.Dot)
	}
	return dst
}

// ReadAttempts reads what [AppendAttempts] writes.
func ReadAttempts(r *wire.Reader) []Attempt {
	all := wire.ReadList(r, 16+9, MaxAttempts, func() Attempt { return Attempt{r.Array16(), ReadDot(r)} })
	r.RejectIf(len(all) == 0)
	return all
}

// Errors returned by [Keyring.Open]. The remedy for all of them is to read the key again and use the new
// context.
var (
	ErrTokenMalformed = errors.New("context token is malformed")
	ErrTokenForged    = errors.New("context token was not issued by this cluster")
	ErrTokenForeign   = errors.New("context token belongs to another key")
	ErrTokenExpired   = errors.New("context token has expired")
)

const (
	tokenVersion = 1
	// attemptsVersion is the format of a token that ends with [Token.Attempts]. Release 0.3 rejects it.
	attemptsVersion = 2
	macSize         = 16
	// tokenEpoch is how long one signing key is used. A token is valid during the epoch in which it was
	// signed and during the next, that is, for 30 to 60 days.
	tokenEpoch = 30 * 24 * time.Hour
	// tokenLimit is the maximum length of a token's text. It equals the size limit of an HTTP header.
	tokenLimit = 64 << 10
)

// Keyring signs ("seals") and verifies ("opens") the tokens of one cluster. The signing key changes every 30
// days and is derived from the cluster secret, so all nodes rotate keys at the same time without exchanging
// them. A Keyring is safe for concurrent use.
type Keyring struct {
	secret  []byte
	cluster []byte
	now     func() time.Time
	// recent caches the current and the previous signing key, because deriving a key costs more than signing
	// with it. The index is the number of the key's 30-day period, modulo 2.
	recent [2]atomic.Pointer[signingKey]
	// others holds keyrings for the cluster's other secrets. They verify tokens during a secret rotation.
	others []*Keyring
}

type signingKey struct {
	epoch   uint32
	signers sync.Pool // pool of *signer
}

// signer computes MACs with one key, and is not safe for concurrent use. Signers are pooled, because creating
// one costs as much as several MACs.
type signer struct {
	hash hash.Hash
	buf  []byte // scratch space for the signed message, and then for its MAC
}

func newSigningKey(epoch uint32, key []byte) *signingKey {
	k := &signingKey{epoch: epoch}
	k.signers.New = func() any { return &signer{hash: hmac.New(sha256.New, key)} }
	return k
}

// computeMAC returns the MAC of a token's body, bound to the given bucket and key.
func (k *signingKey) computeMAC(body []byte, bucket, key string) (mac [macSize]byte) {
	s, _ := k.signers.Get().(*signer) // the pool holds only signers
	defer k.signers.Put(s)
	s.buf = append(wire.AppendString(wire.AppendString(s.buf[:0], bucket), key), body...)
	s.hash.Reset()
	s.hash.Write(s.buf)
	s.buf = s.hash.Sum(s.buf[:0])
	copy(mac[:], s.buf)
	return mac
}

// NewKeyring returns the keyring for the cluster with the given secret and id. The keyring calls now() for
// the wall-clock time, which selects the signing key. Tokens are signed with secret, and are also accepted if
// they were signed with one of the other secrets.
func NewKeyring(secret, cluster []byte, now func() time.Time, others ...[]byte) *Keyring {
	k := &Keyring{secret: slices.Clone(secret), cluster: slices.Clone(cluster), now: now}
	for _, other := range others {
		k.others = append(k.others, NewKeyring(other, cluster, now))
	}
	return k
}

// TokenExpiry returns the time at which a token expires, given the time at which it was signed.
func TokenExpiry(sealed time.Time) time.Time {
	return time.Unix((int64(epochAt(sealed))+2)*int64(tokenEpoch/time.Second), 0)
}

// tokenText is the text encoding of tokens.
var tokenText = base64.RawURLEncoding.Strict()

// typicalTokenBytes is a buffer size that is enough for most tokens.
const typicalTokenBytes = 128

// Seal signs t and returns it as text. The token is valid only for the given bucket and key.
func (k *Keyring) Seal(t Token, bucket, key string) string {
	return string(k.AppendSeal(make([]byte, 0, 2*typicalTokenBytes), t, bucket, key))
}

// AppendSeal is like [Keyring.Seal], but appends the text to dst.
func (k *Keyring) AppendSeal(dst []byte, t Token, bucket, key string) []byte {
	epoch := k.currentEpoch()
	b := append(make([]byte, 0, typicalTokenBytes), tokenVersion)
	b = binary.BigEndian.AppendUint32(b, epoch)
	b = binary.BigEndian.AppendUint32(b, k.bindingHash(bucket, key))
	b = appendToken(b, t)
	if len(t.Attempts) > 0 {
		b[0] = attemptsVersion
		b = AppendAttempts(b, t.Attempts)
	}
	mac := k.signingKey(epoch).computeMAC(b, bucket, key)
	b = append(b, mac[:]...)
	return tokenText.AppendEncode(dst, b)
}

// Open verifies and decodes a token for the given bucket and key. An error matches one of
// [ErrTokenMalformed], [ErrTokenForged], [ErrTokenForeign] and [ErrTokenExpired].
func (k *Keyring) Open(text, bucket, key string) (Token, error) {
	t, err := k.open(text, bucket, key)
	for i := 0; i < len(k.others) && errors.Is(err, ErrTokenForged); i++ {
		t, err = k.others[i].open(text, bucket, key)
	}
	return t, err
}

func (k *Keyring) open(text, bucket, key string) (Token, error) {
	if len(text) > tokenLimit {
		return Token{}, fmt.Errorf("%w: longer than %d bytes", ErrTokenMalformed, tokenLimit)
	}
	b, err := tokenText.DecodeString(text)
	// Even the strict base64 decoder skips line breaks. Reject them, so that each token has exactly one text.
	if err != nil || len(b) < 1+4+4+macSize || strings.ContainsAny(text, "\r\n") {
		return Token{}, ErrTokenMalformed
	}
	body, mac := b[:len(b)-macSize], b[len(b)-macSize:]
	r := wire.NewReader(body)
	version := r.Byte()
	if version != tokenVersion && version != attemptsVersion {
		return Token{}, fmt.Errorf("%w: unknown version %d", ErrTokenMalformed, version)
	}
	epoch := r.Uint32()
	if r.Uint32() != k.bindingHash(bucket, key) {
		return Token{}, ErrTokenForeign
	}
	if want := k.signingKey(epoch).computeMAC(body, bucket, key); !hmac.Equal(mac, want[:]) {
		return Token{}, ErrTokenForged
	}
	if k.hasExpired(epoch) {
		return Token{}, ErrTokenExpired
	}
	t := readToken(r)
	if version == attemptsVersion {
		t.Attempts = ReadAttempts(r)
	}
	if err := r.Close(); err != nil {
		return Token{}, fmt.Errorf("%w: %w", ErrTokenMalformed, err)
	}
	return t, nil
}

// hasExpired reports whether the tokens of an epoch have expired. A token from a future epoch comes from a node with a
// fast clock, and is authentic.
func (k *Keyring) hasExpired(epoch uint32) bool {
	now := k.currentEpoch()
	return epoch < now && now-epoch > 1
}

func (k *Keyring) currentEpoch() uint32 { return epochAt(k.now()) }

func epochAt(t time.Time) uint32 { return uint32(max(0, t.Unix()) / int64(tokenEpoch/time.Second)) }

// bindingHash returns a short hash of the cluster, bucket and key. It only lets Open report a token that was
// issued for another key as [ErrTokenForeign] rather than [ErrTokenForged]. Security rests on the MAC.
func (k *Keyring) bindingHash(bucket, key string) uint32 {
	var d xxhash.Digest
	d.Reset()
	_, _ = d.Write(k.cluster)
	_, _ = d.WriteString(bucket)
	_, _ = d.Write([]byte{0})
	_, _ = d.WriteString(key)
	return uint32(d.Sum64())
}

func (k *Keyring) signingKey(epoch uint32) *signingKey {
	recent := &k.recent[epoch%2]
	if last := recent.Load(); last != nil && last.epoch == epoch {
		return last
	}
	info := binary.BigEndian.AppendUint32([]byte("starling context token "), epoch)
	key, err := hkdf.Key(sha256.New, k.secret, k.cluster, string(info), sha256.Size)
	if err != nil {
		panic(err) // fails only if the requested key is too long for SHA-256
	}
	created := newSigningKey(epoch, key)
	recent.Store(created)
	return created
}

// appendToken appends the encoding of t. The token's two version vectors are written as one list, in which
// each actor is followed by two counters: one from t.Seen and one from t.Floor. A counter is 0 if that vector
// lacks the actor. t.Reap comes last. Retired entries are left out: see [Retirement].
func appendToken(dst []byte, t Token) []byte {
	all := t.Seen.Merge(t.Floor).WithoutRetired(nil)
	dst = binary.AppendUvarint(dst, uint64(len(all)))
	for _, d := range all {
		dst = binary.BigEndian.AppendUint64(dst, uint64(d.Actor))
		dst = binary.AppendUvarint(dst, t.Seen.Counter(d.Actor))
		dst = binary.AppendUvarint(dst, t.Floor.Counter(d.Actor))
	}
	return binary.AppendUvarint(dst, t.Reap)
}

func readToken(r *wire.Reader) Token {
	n := r.Count(10, MaxActors)
	t := Token{Seen: make(Clock, 0, n), Floor: make(Clock, 0, n)}
	last := Actor(0)
	for range n {
		a := Actor(r.Uint64())
		seen, floor := r.Uvarint(), r.Uvarint()
		if a <= last || seen|floor == 0 {
			r.Fail(wire.ErrBadValue)
			return Token{}
		}
		last = a
		if seen > 0 {
			t.Seen = append(t.Seen, Dot{a, seen})
		}
		if floor > 0 {
			t.Floor = append(t.Floor, Dot{a, floor})
		}
	}
	t.Reap = r.Uvarint()
	return t
}
