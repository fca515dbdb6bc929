package membership

import (
	"bytes"
	"fmt"
	"slices"

	"github.com/hashicorp/memberlist"

	"github.com/starling-kv/starling/internal/auth/secret"
)

// gossipKeys derives the keys of gossip from secrets, which serve other purposes too.
func gossipKeys(secrets secret.Set) [][]byte {
	keys := make([][]byte, len(secrets))
	for i, one := range secrets {
		keys[i] = secret.Key(one, "starling gossip v1")
	}
	return keys
}

// Use has the node encrypt what it says by the first of the secrets from now on, and take
// what others say by any of them.
func (g *Gossip) Use(secrets secret.Set) error {
	if err := rekey(g.keys, gossipKeys(secrets)); err != nil {
		return fmt.Errorf("gossip keys: %w", err)
	}
	return nil
}

// rekey makes keys those of the ring, in that order.
func rekey(ring *memberlist.Keyring, keys [][]byte) error {
	for _, key := range keys {
		if err := ring.AddKey(key); err != nil {
			return err
		}
	}
	// Each goes to the front, so that those to remove come last: memberlist overwrites what
	// follows a removed key, while others may read it.
	for _, key := range slices.Backward(keys) {
		if err := ring.UseKey(key); err != nil {
			return err
		}
	}
	for _, key := range slices.Backward(slices.Clone(ring.GetKeys())) {
		if slices.ContainsFunc(keys, func(k []byte) bool { return bytes.Equal(k, key) }) {
			break
		}
		if err := ring.RemoveKey(key); err != nil {
			return err
		}
	}
	return nil
}
