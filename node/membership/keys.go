package membership

import (
	"bytes"
	"fmt"
	"slices"

	"github.com/hashicorp/memberlist"

	"github.com/starling-kv/starling/internal/auth/secret"
)

// gossipKeys derives one gossip encryption key from each secret. The secrets are not used directly, because
// they also serve other purposes.
func gossipKeys(secrets secret.Set) [][]byte {
	keys := make([][]byte, len(secrets))
	for i, one := range secrets {
		keys[i] = secret.Key(one, "starling gossip v1")
	}
	return keys
}

// SetSecrets replaces the cluster secrets. Outgoing gossip is encrypted with the first secret, and incoming
// gossip may use any of them.
func (g *Gossip) Use(secrets secret.Set) error {
	if err := replaceKeys(g.keys, gossipKeys(secrets)); err != nil {
		return fmt.Errorf("gossip keys: %w", err)
	}
	return nil
}

// replaceKeys makes the keyring hold exactly keys, in the given order.
func replaceKeys(ring *memberlist.Keyring, keys [][]byte) error {
	for _, key := range keys {
		if err := ring.AddKey(key); err != nil {
			return err
		}
	}
	// Move each wanted key to the front, so that the obsolete keys are at the end. Removing a key from the
	// middle would make memberlist overwrite the keys after it, which other goroutines may be reading.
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
