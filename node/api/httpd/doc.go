// Package httpd is the HTTP/1.1 server of a node. It reads requests, enforces resource limits, checks authorization, calls
// the [Handler] of the matching [Route], and writes the response. The handlers are in the packages data and admin.
//
// A request passes through conn.go (the connection loop), head.go (strict parsing of the request line and headers, which
// together are called the head), route.go and access.go. The handler then reads the body and sets the response through an
// [Exchange].
//
// The server maintains these invariants:
//
//   - A request whose end a proxy could determine differently is refused. If the end of a request is uncertain, the
//     connection is closed after the response. Together these rules prevent request smuggling.
//   - No handler runs before the client's role has been checked. The check is repeated for every request, so revoking a
//     token also affects open connections.
//   - The memory, connections and time that clients can use are bounded by [Limits], however slowly they send or read.
//   - The response to a failed write says whether the write was certainly not applied, or its outcome is unknown.
//
// The file DESIGN.md in node/api explains why the package does not use fasthttp.Server.
package httpd
