package secret

import (
	"bytes"
	"slices"
	"time"
)

// Use says which secret a node uses, by fingerprints. A secret is used once all nodes know
// it: what it signs, they must accept.
type Use struct {
	Now string `json:"now"` // empty: none so far
	// Ended are the times at which the node stopped to use others.
	Ended map[string]time.Time `json:"ended,omitempty"`
}

// Order returns the secrets of a file in the order in which the node goes by them. One that
// it uses comes first for as long as the file has it. A node that has used none takes the
// last, which the others have known for longest.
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

// Next returns the use from now on: of the first secret of the file, if all nodes know
// that, or of the one that Order puts first.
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

// Equal reports whether both have the same secrets in the same order.
func (s Set) Equal(other Set) bool { return slices.EqualFunc(s, other, bytes.Equal) }
