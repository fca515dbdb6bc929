package access

import (
	"bytes"
	"crypto/hmac"
	"crypto/sha256"
	"encoding/base64"
	"encoding/binary"
	"errors"
	"fmt"
	"math"
	"slices"
	"strings"
	"time"
	"unicode"
	"unicode/utf8"

	"github.com/starling-kv/starling/internal/base/wire"
	"github.com/starling-kv/starling/kv"
)

// MaxDerivedLife is the longest lifetime of a derived token. It is short because such a token cannot be revoked by itself.
const MaxDerivedLife = time.Hour

const (
	derivedPrefix = "sd_"
	// The first byte of the signed text. A token with [Limits] has a version of its own, so that release 0.5 refuses it.
	derivedVersion, limitedVersion = 1, 2
)

// KeyGrant describes what a derived token allows: one role, for the keys with one prefix in one bucket.
type KeyGrant struct {
	Limits

	Role   Role
	Bucket string
	Prefix string
	Until  time.Time
	// Rate is the number of requests per second that each node accepts. Zero means that only the parent's limit applies.
	Rate uint32
}

// Validate returns an error unless a token can be derived for g at the given time.
func (g KeyGrant) Validate(now time.Time) error {
	switch {
	case g.Role != Read && g.Role != Write:
		return errors.New("invalid role for a derived token: use read or write")
	case g.Prefix == "": // an application that forgets the user's name must not give away the whole bucket
		return errors.New("the prefix is empty: give the text with which the user's keys begin, such as ann/")
	case len(g.Prefix) > kv.MaxKeyBytes:
		return fmt.Errorf("the prefix is too long: use at most %d bytes", kv.MaxKeyBytes)
	case !g.Until.After(now) || g.Until.Sub(now) > MaxDerivedLife:
		return errors.New("a derived token must expire within an hour: use a ttl such as 15m")
	case g.Rate > MaxRate:
		return errRateTooHigh
	case g.ByteRate != 0 && g.ByteRate < MinByteRate:
		return fmt.Errorf("the byte rate is too low: use at least %d bytes a second, or omit it for no limit", MinByteRate)
	}
	return kv.Key{Bucket: g.Bucket, Name: g.Prefix}.Validate()
}

// usedKeys names the keys of a request: one key of a bucket, or all that begin with a prefix.
type usedKeys struct {
	bucket, name string
	isPrefix     bool
}

// allowsKeys reports whether g includes the needed role for all the given keys.
func (g KeyGrant) allowsKeys(needs Role, keys usedKeys) bool {
	if (needs != Read && needs != g.Role) || keys.bucket != g.Bucket {
		return false
	}
	if g.isOneKey() {
		return !keys.isPrefix && keys.name == g.Prefix
	}
	return strings.HasPrefix(keys.name, g.Prefix)
}

// isOneKey reports whether g.Prefix is text that ends in a letter or digit. It then covers only the key of that name, because
// the token of the user ann would otherwise open the keys of anna. A binary prefix has no separators, and covers all its keys.
func (g KeyGrant) isOneKey() bool {
	last, _ := utf8.DecodeLastRuneInString(g.Prefix)
	return unicode.In(last, unicode.Letter, unicode.Number, unicode.Mark) &&
		utf8.ValidString(g.Prefix) && !strings.ContainsFunc(g.Prefix, unicode.IsControl)
}

// derivedToken is the signed content of a derived token.
type derivedToken struct {
	KeyGrant

	// parent identifies the token from which this one was derived, and is zero for the cluster secret. A name would not
	// do, because a new token may get the name of a revoked one.
	parent Hash
}

// IsDerived reports whether a token has the form of a derived token. It does not verify the token.
func IsDerived(token []byte) bool { return bytes.HasPrefix(token, []byte(derivedPrefix)) }

func computeSignature(key, content []byte) []byte {
	mac := hmac.New(sha256.New, key)
	mac.Write(content)
	return mac.Sum(nil)
}

// signWith returns the text of the token.
func (d derivedToken) signWith(key []byte) string {
	b := wire.AppendBytes([]byte{derivedVersion, byte(d.Role)}, d.parent[:])
	b = wire.AppendString(wire.AppendString(b, d.Bucket), d.Prefix)
	b = binary.AppendUvarint(appendTime(b, d.Until), uint64(d.Rate))
	if d.Limits != (Limits{}) {
		b[0] = limitedVersion
		b = wire.AppendBool(binary.AppendUvarint(binary.AppendUvarint(b, uint64(d.MaxValue)), uint64(d.ByteRate)), d.NoOverrides)
	}
	return derivedPrefix + base64.RawURLEncoding.EncodeToString(append(b, computeSignature(key, b)...))
}

// verifyDerived decodes the text of a derived token. ok is false unless one of the keys has signed it.
func verifyDerived(text []byte, keys [][]byte) (d derivedToken, ok bool) {
	b, err := base64.RawURLEncoding.Strict().AppendDecode(nil, text[len(derivedPrefix):])
	if err != nil || len(b) <= sha256.Size || (b[0] != derivedVersion && b[0] != limitedVersion) {
		return d, false
	}
	content, signature := b[:len(b)-sha256.Size], b[len(b)-sha256.Size:]
	if !slices.ContainsFunc(keys, func(key []byte) bool { return hmac.Equal(signature, computeSignature(key, content)) }) {
		return d, false
	}
	rd := wire.NewReader(content[1:])
	d.Role = Role(rd.Byte())
	copy(d.parent[:], rd.Bytes(len(d.parent)))
	d.Bucket, d.Prefix = rd.String(kv.MaxBucketBytes), rd.String(kv.MaxKeyBytes)
	d.Until, d.Rate = readTime(rd), uint32(min(rd.Uvarint(), MaxRate))
	if b[0] == limitedVersion {
		d.MaxValue, d.ByteRate = uint32(min(rd.Uvarint(), math.MaxUint32)), uint32(min(rd.Uvarint(), math.MaxUint32))
		d.NoOverrides = rd.Bool()
	}
	return d, rd.Close() == nil
}

// Derive returns a token for g whose parent is the session's token, and the time at which it expires. That is never later
// than the parent's expiry. The error is a [*RefusedError] if the parent lacks the role.
func (v *Session) Derive(g KeyGrant) (text string, until time.Time, err error) {
	admin, err := v.identify()
	if err != nil {
		return "", until, err
	}
	if err := g.Validate(v.gate.cfg.Now()); err != nil {
		return "", until, &kv.Error{Code: kv.CodeBadRequest, Message: err.Error()}
	}
	d := derivedToken{KeyGrant: g}
	if !admin {
		if err := v.checkRole(g.Role, g.Bucket); err != nil {
			return "", until, err
		}
		if d.parent = v.hash; v.token.isExpired(g.Until, 0) {
			d.Until = v.token.Until
		}
	}
	keys := v.gate.cfg.SigningKeys()
	if len(keys) == 0 {
		return "", until, errors.New("this node has no key with which to sign tokens")
	}
	return d.signWith(keys[0]), d.Until.Truncate(time.Millisecond), nil
}

// HasDerivedToken reports whether the client has presented a derived token, whether valid or not.
func (v *Session) HasDerivedToken() bool { return IsDerived(v.presented) }

// AuthenticateForKeys is like [Session.Authenticate], but also accepts a derived token. The caller must pass each key that
// the request uses to [Session.AuthorizeKey].
func (v *Session) AuthenticateForKeys() error {
	if !v.HasDerivedToken() || v.AllowsAll(Any) {
		return v.Authenticate()
	}
	_, err := v.identifyDerived()
	return err
}

// AuthorizeKeys is like [Session.Authorize] for a request that uses only keys that begin with prefix, so it also accepts a
// derived token.
func (v *Session) AuthorizeKeys(needs Role, bucket, prefix string) error {
	return v.authorizeUse(needs, usedKeys{bucket: bucket, name: prefix, isPrefix: true})
}

// FindKeyPrefix returns the prefix to which the client's derived token limits it, or "" if the client has no such limit. If the token
// does not verify, it returns a prefix that no key has.
func (v *Session) FindKeyPrefix() string {
	if !v.HasDerivedToken() || v.AllowsAll(Read) {
		return ""
	}
	if d, ok := verifyDerived(v.presented, v.gate.cfg.SigningKeys()); ok {
		return d.Prefix
	}
	return strings.Repeat("/", kv.MaxKeyBytes+1)
}

// AuthorizeKey is like [Session.AuthorizeKeys] for a request that uses one key.
func (v *Session) AuthorizeKey(needs Role, key kv.Key) error {
	return v.authorizeUse(needs, usedKeys{bucket: key.Bucket, name: key.Name})
}

func (v *Session) authorizeUse(needs Role, keys usedKeys) error {
	if !v.HasDerivedToken() || v.AllowsAll(needs) {
		return v.Authorize(needs, keys.bucket)
	}
	d, err := v.checkDerived(needs, keys)
	if err != nil {
		return err
	}
	// The token's own limit comes first, so that a user's refused requests do not use up the limit that all users share.
	if wait := v.gate.derivedRates.countRequest(d, v.gate.cfg.Now()); wait > 0 {
		return &RefusedError{Reason: RateLimited, Derived: new(d.KeyGrant), RetryAfter: wait}
	}
	return v.checkRate()
}

// CheckReadable returns an error unless the client may still read the keys that begin with prefix. Long-running requests
// call it repeatedly, so it does not count against the rate limit.
func (v *Session) CheckReadable(bucket, prefix string) error {
	if v.AllowsAll(Any) {
		return nil
	}
	if v.HasDerivedToken() {
		_, err := v.checkDerived(Read, usedKeys{bucket: bucket, name: prefix, isPrefix: true})
		return err
	}
	if admin, err := v.identify(); admin || err != nil {
		return err
	}
	return v.checkRole(Read, bucket)
}

func (v *Session) checkDerived(needs Role, keys usedKeys) (derivedToken, error) {
	d, err := v.identifyDerived()
	if err == nil && !d.allowsKeys(needs, keys) {
		err = &RefusedError{Reason: Forbidden, Derived: new(d.KeyGrant)}
	}
	return d, err
}

// identifyDerived verifies the client's derived token, and loads its parent into v.token. It checks the signature every
// time, because the secret that made it may have been removed.
func (v *Session) identifyDerived() (derivedToken, error) {
	t, state := v.gate.cfg.Table()
	if state != Synced {
		return derivedToken{}, &RefusedError{Reason: NotSynced, RetryAfter: time.Second}
	}
	d, ok := verifyDerived(v.presented, v.gate.cfg.SigningKeys())
	if ok && d.parent != (Hash{}) {
		v.hash = d.parent
		ok = v.loadToken(t)
	}
	now := v.gate.cfg.Now()
	switch {
	case !ok:
		return d, &RefusedError{Reason: UnknownToken, Derived: new(KeyGrant)}
	case !now.Before(d.Until):
		return d, &RefusedError{Reason: Expired, Derived: new(d.KeyGrant)}
	case d.parent != (Hash{}):
		v.noteUse(now)
	}
	if v.derived == nil && (d.Rate != 0 || d.Limits != (Limits{})) {
		v.derived = new(d)
	}
	v.endUser = d.identifyEndUser()
	return d, nil
}

// describeDerived returns the parent and the keys of the client's derived token, for logs.
func (v *Session) describeDerived() string {
	d, ok := verifyDerived(v.presented, v.gate.cfg.SigningKeys())
	if !ok {
		return nameUnknown
	}
	parent := nameSecret
	if t, _ := v.gate.cfg.Table(); d.parent != (Hash{}) {
		parent = t.tokens[d.parent].Name
	}
	return fmt.Sprintf("%s for %s/%s", parent, d.Bucket, d.Prefix)
}

// explainRefusal returns the message of a [RefusedError] for a derived token.
func (g KeyGrant) explainRefusal(why Reason) string {
	switch why { //nolint:exhaustive // the other reasons do not depend on the kind of token
	case Expired:
		return fmt.Sprintf("the derived token expired at %s UTC: request a new one from the application", g.Until.UTC().Format(time.DateTime))
	case Forbidden:
		if g.isOneKey() {
			return fmt.Sprintf("the derived token has the role %v only for the key %q in bucket %s, because its prefix ends in a letter "+
				"or digit: to use several keys, derive a token whose prefix ends in a separator, such as %q", g.Role, g.Prefix, g.Bucket, g.Prefix+"/")
		}
		return fmt.Sprintf("the derived token has the role %v only for keys with the prefix %q in bucket %s: "+
			"use those keys, on the HTTP routes /kv/, /batch and /watch/, without the parameter n", g.Role, g.Prefix, g.Bucket)
	case ByteRateLimited:
		return fmt.Sprintf("rate limit exceeded: the derived token allows %d bytes a second per node", g.ByteRate)
	case RateLimited:
		return fmt.Sprintf("rate limit exceeded: the derived token allows %d requests a second per node", g.Rate)
	}
	return "the derived token is invalid, or its parent token was revoked: request a new one from the application"
}
