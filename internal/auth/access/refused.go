package access

import (
	"errors"
	"fmt"
	"time"
)

// Why is why somebody was refused.
type Why uint8

// The reasons.
const (
	ShowsNone Why = iota + 1 // no token was shown
	Unknown                  // it is none, or was revoked
	Expired
	Lacks    // it does not allow what was asked for
	TooMany  // requests with it
	NotHeard // the node has just started, and does not know yet who has access
)

// RefusedError says why a visitor may not do what it wants to, and what would help.
type RefusedError struct {
	Why    Why
	Needs  Role          // with Lacks
	Bucket string        // with Lacks; empty: all
	Token  Token         // that was shown, if it is known
	After  time.Duration // when to try again, if that may help
}

// Error returns one line, without the token.
func (r *RefusedError) Error() string {
	switch r.Why {
	case ShowsNone:
		return "this needs an access token, and none was shown: an admin makes one with starling token create"
	case Unknown:
		return "the access token is not known, or was revoked: an admin makes another with starling token create"
	case Expired:
		return fmt.Sprintf("the access token %s... expired on %s: an admin makes another with starling token create",
			r.Token.Name, r.Token.Until.UTC().Format(time.DateTime))
	case Lacks:
		return fmt.Sprintf("this needs the role %v for %s: the access token %s... has %v", r.Needs, r.where(), r.Token.Name, r.Token.Grant)
	case TooMany:
		return fmt.Sprintf("the access token %s... allows %d requests a second at each node", r.Token.Name, r.Token.Rate)
	case NotHeard:
		return "this node has just started and has not heard yet who has access: ask another, or try again in a moment"
	}
	return "refused"
}

// Passes reports whether somebody was refused only because the node has just started: that
// says nothing of who it was.
func Passes(err error) bool {
	r, ok := errors.AsType[*RefusedError](err)
	return ok && r.Why == NotHeard
}

func (r *RefusedError) where() string {
	if r.Bucket == "" {
		return "all buckets"
	}
	return "bucket " + r.Bucket
}
