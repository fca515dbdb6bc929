package access

import (
	"errors"
	"fmt"
	"time"
)

// Reason is the reason why a request was refused.
type Why uint8

// The reasons for a refusal.
const (
	ShowsNone Why = iota + 1 // the client presented no token
	Unknown                  // the token does not exist or was revoked
	Expired
	Lacks    // the token does not allow the request
	TooMany  // the token's rate limit was exceeded
	NotHeard // the node has just started and has not synchronized its token table
)

// RefusedError explains why a request was refused, and what the client can do about it.
type RefusedError struct {
	Why    Why
	Needs  Role          // the missing role, if the reason is Forbidden
	Bucket string        // the bucket in which the role is missing; empty means all buckets
	Token  Token         // the presented token, if it is in the table
	After  time.Duration // when to retry; zero if a retry would not help
}

// Error returns a one-line message, which never contains the full token.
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

// IsTransient reports whether a request was refused only because the node has just started. Such a refusal
// says nothing about the client's token.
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
