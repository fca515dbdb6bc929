package access

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"
	"unicode"

	"github.com/starling-kv/starling/kv"
)

// Role is a level of access that a token grants or a request needs.
type Role uint8

// The roles. Their numbers are stored on disk and must never be reused. Write includes Read, and Admin
// includes both.
const (
	Read    Role = 1 // read keys
	Write   Role = 2 // read and write keys
	Admin   Role = 3 // administer the cluster; in a grant for certain buckets, only change their properties
	Metrics Role = 4 // read the metrics of nodes, and nothing else
	// Link lets another cluster replicate one bucket. Only the token of a link has it, and it is needed even if authentication is off.
	Link Role = 5

	// None and Any are requirements that cannot be granted. None marks a request that needs no token, and Any
	// a request that every valid token allows.
	None Role = 254
	Any  Role = 255
)

var roleNames = map[Role]string{Read: "read", Write: "write", Admin: "admin", Metrics: "metrics"}

// ParseRole returns the role with the given name.
func ParseRole(s string) (Role, error) {
	for role, name := range roleNames {
		if s == name {
			return role, nil
		}
	}
	return 0, fmt.Errorf("unknown role %q: use read, write, admin or metrics", s)
}

// String returns the name of the role.
func (r Role) String() string {
	if name, known := roleNames[r]; known {
		return name
	}
	if r == Link {
		return "link"
	}
	return fmt.Sprintf("role %d", uint8(r))
}

// Limits on grants.
const (
	MaxPatterns   = 64
	MaxLabelBytes = 64
	MaxRate       = 1_000_000
	// MaxLife is the longest lifetime of a token that expires.
	MaxLife = 100 * 365 * 24 * time.Hour
)

var errRateTooHigh = fmt.Errorf("the rate can be at most %d requests a second: omit it for no limit", MaxRate)

// Grant describes what a token allows, and for how long.
type Grant struct {
	Role Role
	// Buckets lists the buckets that the token may access, by name or by a prefix that ends in *. A name such
	// as carts also covers its variants with a key grouping suffix, such as carts~slot. An empty list means
	// all buckets.
	Buckets []string
	// Until is when the grant expires. The zero time means never.
	Until time.Time
	// Rate is the number of requests per second that each node accepts with this token. Zero means no limit.
	Rate uint32
	// Label is a name for people, such as "checkout". Several tokens may have the same one.
	Label string
}

// Normalize validates the grant and returns it in the form in which it is stored.
func (g Grant) Normalize(now time.Time) (Grant, error) {
	_, badRole := ParseRole(g.Role.String())
	if err := cmp.Or(badRole, checkLabel(g.Label)); err != nil {
		return g, err
	}
	g.Buckets = slices.Compact(slices.Sorted(slices.Values(g.Buckets)))
	for _, pattern := range g.Buckets {
		name := strings.TrimSuffix(pattern, "*")
		if err := (kv.Key{Bucket: name, Name: "any"}).Validate(); err != nil && pattern != "*" {
			return g, fmt.Errorf("%w; a name may also end in * to match all buckets with that prefix", err)
		}
	}
	if slices.Contains(g.Buckets, "*") {
		g.Buckets = nil
	}
	switch {
	case g.Role == Metrics && len(g.Buckets) > 0:
		return g, errors.New("the metrics role cannot be limited to buckets: omit the bucket")
	case len(g.Buckets) > MaxPatterns:
		return g, fmt.Errorf("a token can name at most %d buckets: give them a common prefix, and use it with a *", MaxPatterns)
	case g.Rate > MaxRate:
		return g, errRateTooHigh
	case !g.Until.IsZero() && !now.Before(g.Until):
		return g, errors.New("the token's expiry is in the past: choose a later time")
	case !g.Until.IsZero() && g.Until.Sub(now) > MaxLife:
		return g, errors.New("the token's lifetime exceeds 100 years: omit it for a token that never expires")
	}
	g.Until = g.Until.Truncate(time.Millisecond) // the stored form has only millisecond precision
	return g, nil
}

func checkLabel(label string) error {
	if len(label) > MaxLabelBytes || strings.ContainsFunc(label, func(r rune) bool { return !unicode.IsPrint(r) }) {
		return fmt.Errorf("invalid label: use at most %d bytes of printable text", MaxLabelBytes)
	}
	return nil
}

// Allows reports whether the grant includes the needed role in bucket. An empty bucket means all buckets.
func (g Grant) Allows(needs Role, bucket string) bool {
	switch needs {
	case None, Any:
		return true
	case Link: // no grant includes it
	case Metrics:
		return g.Role == Metrics || g.Role == Admin && len(g.Buckets) == 0
	case Read, Write, Admin:
		return g.Role >= needs && g.Role <= Admin && g.coversBucket(bucket)
	}
	return false // deny a request that needs an unknown role
}

func (g Grant) coversBucket(bucket string) bool {
	if len(g.Buckets) == 0 {
		return true
	}
	return bucket != "" && slices.ContainsFunc(g.Buckets, func(pattern string) bool {
		start, open := strings.CutSuffix(pattern, "*")
		return bucket == pattern || kv.Ungrouped(bucket) == pattern || open && strings.HasPrefix(bucket, start)
	})
}

// String describes the grant, for example "write carts, sessions-*".
func (g Grant) String() string {
	switch {
	case len(g.Buckets) > 0:
		return g.Role.String() + " " + strings.Join(g.Buckets, ", ")
	case g.Role == Metrics:
		return g.Role.String()
	}
	return g.Role.String() + " all buckets"
}
