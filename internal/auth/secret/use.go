package secret

import (
	"bytes"
	"slices"
	"time"
)

// Use records which secret a node uses, by fingerprint. A node switches to a new secret only once all nodes
// know it, because they must accept what it signs.
type Use struct {
	Now string `json:"now"` // fingerprint of the secret in use; empty before the first use
	// Ended maps the fingerprints of earlier secrets to the time at which the node stopped using them.
	Ended map[string]time.Time `json:"ended,omitempty"`
}

// Order returns the secrets of a file with the one to use first. That is the secret already in use, as long
// as the file contains it. A node that has never used one takes the last, which the other nodes have known
// longest.
func (u Use) Order(file Set) Set {
	used := slices.IndexFunc(file, func(one []byte) bool { return Fingerprint(one) == u.Now })
	switch {
	case u.Now == "":
		used = len(file) - 1
	case used < 0:
		used = 0
	}
	return slices.Concat(file[used:used+1], file[:used], file[used+1:])
}

// Next returns the state after switching to the file's first secret if all nodes know it (known is true), and
// otherwise to the secret that Order puts first.
func (u Use) Next(file Set, known bool, now time.Time) Use {
	next := Fingerprint(u.Order(file)[0])
	if known {
		next = Fingerprint(file[0])
	}
	if next == u.Now {
		return u
	}
	ended := map[string]time.Time{}
	for name, at := range u.Ended {
		if name != next {
			ended[name] = at
		}
	}
	if u.Now != "" {
		ended[u.Now] = now
	}
	return Use{Now: next, Ended: ended}
}

// Equal reports whether both sets have the same secrets in the same order.
func (s Set) Equal(other Set) bool { return slices.EqualFunc(s, other, bytes.Equal) }
