// Package data handles the HTTP requests on keys: values under /kv/ and /batch, counters, sets, hashes and sorted sets,
// expiry times, and watches. A handler validates the request, waits for admission by the server, calls the coordinator
// through [KV], and turns the result into a response.
//
// The handlers maintain these invariants:
//
//   - Unknown or repeated parameters, and unknown X-Starling headers, are refused. A typing error must not silently select a
//     default.
//   - Everything that is passed to the coordinator is copied out of the connection's buffers, because the coordinator keeps
//     sending to slow replicas after the response.
//   - A write sets [httpd.Exchange.Attempted] before it calls the coordinator. A failure from then on may have applied the
//     write.
package data
