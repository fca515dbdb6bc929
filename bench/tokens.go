package bench

import (
	"encoding/binary"
	"sync"
)

// Tokens stores the context token from the last reply for each key, shared by all connections, as an
// application would. It is a single block of memory without pointers, so a million tokens add no garbage
// collection work. It is safe for concurrent use.
type Tokens struct {
	slot    int
	arena   []byte // one slot per key: a flag byte, a 2-byte length and the token
	stripes [256]sync.Mutex
}

const (
	// MaxToken is the length of the longest context token that is stored, in bytes. A key with a longer token
	// is read again before each write.
	MaxToken        = 509
	tokenSlot       = MaxToken + tokenHeaderSize
	tokenHeaderSize = 3
	tokenKnown      = 1
)

// NewTokens returns an empty table of context tokens for the given number of keys. Each key that is used
// takes 512 bytes.
func NewTokens(keys int64) *Tokens {
	return &Tokens{slot: tokenSlot, arena: make([]byte, keys*tokenSlot)}
}

// get appends the token of a key to dst. ok is false if the key must be read first, because no token is
// stored that covers all its siblings.
func (t *Tokens) get(dst []byte, key int64) (token []byte, ok bool) {
	slot, unlock := t.lock(key)
	if slot == nil {
		return dst, false
	}
	defer unlock()
	if slot[0] != tokenKnown {
		return dst, false
	}
	n := binary.LittleEndian.Uint16(slot[1:])
	return append(dst, slot[tokenHeaderSize:tokenHeaderSize+n]...), true
}

// put stores a key's context token from a reply. The argument complete says whether the token covers all of
// the key's siblings.
func (t *Tokens) put(key int64, token []byte, complete bool) {
	slot, unlock := t.lock(key)
	if slot == nil {
		return
	}
	defer unlock()
	slot[0] = 0
	if !complete || len(token) > MaxToken {
		return
	}
	slot[0] = tokenKnown
	binary.LittleEndian.PutUint16(slot[1:], uint16(len(token)))
	copy(slot[tokenHeaderSize:], token)
}

// lock locks and returns the part of the table that holds a key's token. It returns nil if the key's index is
// beyond the table.
func (t *Tokens) lock(key int64) (slot []byte, unlock func()) {
	at := key * int64(t.slot)
	if at >= int64(len(t.arena)) {
		return nil, nil
	}
	mu := &t.stripes[key%int64(len(t.stripes))]
	mu.Lock()
	return t.arena[at : at+int64(t.slot)], mu.Unlock
}
