// Package parse parses the parts of an HTTP request that the handlers of the API have in common: the key in a path, query
// parameters, and JSON bodies.
//
// Parsing is strict. Unknown parameters and JSON fields are errors, so that a typing error cannot silently select a
// default. Paths are percent-decoded exactly once and never normalized, so any byte string can be a key. All errors are
// worded for the client.
package parse
