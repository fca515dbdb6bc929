// Package api assembles the HTTP API of a node: the key-value interface on the data port, and the operators' interface on
// the admin port. It translates between HTTP and the rest of the node, and makes no decisions about data.
//
// The work is done by its subpackages:
//
//   - httpd is the HTTP server: connections, resource limits, routing, authorization and error responses.
//   - data handles the requests on keys.
//   - transfer exports and imports buckets.
//   - admin handles the requests of operators.
//   - openapi serves the OpenAPI description of all routes.
//   - parse parses paths, query parameters and JSON bodies.
//   - schema defines the JSON documents and header names that other programs share with the API.
//
// The tests of this package send HTTP requests to the assembled server, with fakes in place of the coordinator and the
// node. DESIGN.md lists the routes, parameters, headers and status codes, and explains the design of the server.
package api
