// Package access decides which clients may do what. It knows nothing of HTTP or sockets, so that every port
// of a node checks access in the same way.
//
// A [Policy] says which clients need a token: by default those on other machines, or else all ("closed") or
// none ("open"). Such a client presents an access token, or the admin token that is derived from the cluster
// secret. The operator's choice of a policy (the mode) and the access tokens are stored in a [Table]. Tables
// merge, so two nodes that have exchanged their tables hold the same one. A
// table stores only the hashes of tokens. A revocation always wins a merge, and of two changes of the mode
// the later one wins. The table also records the hour of each token's last use ([Gate.CollectUses]).
//
// # Checking a request
//
// A node has one [Gate], and each connection has a [Session] of that gate:
//
//	session := gate.NewSession()
//	session.SetLocal(gate.IsLocal(conn))            // and false for a request that a proxy has forwarded
//	session.SetToken(token)                         // whenever the client sends one: Authorization, AUTH
//	err := session.Authenticate()                   // is the token valid? This decides the reply to AUTH.
//	err := session.Authorize(access.Write, "carts") // before each command; "" means all buckets
//
// The error is nil or a [*RefusedError]. If the client needs no token, the checks succeed on every node that
// has learned so. A session hashes a repeated token only once, but still notices immediately when the token
// is revoked or expires, or when authentication is turned on.
//
// # Derived tokens
//
// The holder of a token can derive short-lived tokens for end users, each limited to one key prefix ([KeyGrant]). They are
// signed instead of stored, and are valid only while their parent is. The checks above refuse them, so a route accepts them
// only if it names its keys to [Session.AuthorizeKey] or [Session.AuthorizeKeys]. Such a route must also enforce
// [Session.Limits].
package access
