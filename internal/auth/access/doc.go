// Package access says who may do what. It knows neither HTTP nor sockets, so that every
// port of a node asks it in the same way.
//
// A cluster is open, and asks nobody, or closed: then whoever wants something shows an
// access token, or that of an admin, which derives from the cluster's secret. Both stand in
// a [Table], which merges: nodes that have exchanged theirs hold the same. Of tokens it
// holds hashes alone. A token that was revoked somewhere is revoked, whoever has not heard
// of it; of two orders to open and to close the later one counts.
//
// # How a port asks
//
// A node has one [Gate], and each connection a [Visitor] of it:
//
//	visitor := gate.Visitor()
//	visitor.Show(token)                         // whenever the client names one: Authorization, AUTH
//	err := visitor.Known()                      // is it any good? what AUTH answers by
//	err := visitor.May(access.Write, "carts")   // before each command; "" for what is in no one bucket
//
// The error is nil, or a [*RefusedError]. In an open cluster all of them return nil, at a node
// that has heard that it is open. A visitor that repeats its token is not hashed again, and
// sees at once that it was revoked, that it has expired, and that the cluster was closed.
package access
