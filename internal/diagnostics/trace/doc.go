// Package trace records where a request spends its time. One [Recorder] serves the slow log, the traces that clients
// request, and the export to OpenTelemetry.
//
// A request's context carries its recorder. Every recorder notes the request's quorum and its longest wait, for the slow
// log. A recorder from a [Tracer] also keeps a [Timeline] of events. Each node that serves a call of a traced request
// records its own part, which the caller attaches to the event of that call.
//
// Invariants:
//
//   - An event names nodes, buckets and keys. It holds no value, and nothing from inside a collection.
//   - A request that is not traced allocates nothing. Its recorder is reused, and ignores waits that began before the
//     current request.
//   - A recorder with a timeline is never reused, because replicas reply after the response has been sent.
//   - Memory is bounded by [MaxEvents] and [MaxTraces].
//   - Nodes exchange only durations, so their clocks need not agree.
package trace
