package access

import (
	"github.com/cespare/xxhash/v2"

	"github.com/starling-kv/starling/internal/base/fairshare"
)

// User returns the user toward which the client's use of shared resources counts, or anonymous if it has presented no token. Call it
// only after the token has passed a check.
func (v *Session) User(anonymous fairshare.User) fairshare.User {
	switch {
	case v.endUser != fairshare.Everyone:
		return v.endUser
	case v.HasToken():
		return fairshare.User(xxhash.Sum64(v.presented))
	}
	return anonymous
}

// identifyEndUser ignores the role and the expiry, so that an end user gains nothing by requesting many tokens.
func (d derivedToken) identifyEndUser() fairshare.User {
	return fairshare.User((xxhash.Sum64(d.parent[:])*31+xxhash.Sum64String(d.Bucket))*31 + xxhash.Sum64String(d.Prefix))
}
