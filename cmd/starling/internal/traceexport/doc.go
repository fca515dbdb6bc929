// Package traceexport sends the timelines of sampled requests to an OpenTelemetry collector, as the OTEL_ environment variables
// specify. Only package main imports it, so that gRPC stays out of the tests and of programs that embed a node.
//
// A complete timeline enters a bounded queue. One goroutine converts it to spans, which the official SDK batches and sends.
//
// Invariants:
//
//   - A request never waits for the collector. A trace that does not fit into the queue is dropped whole, and counted.
//   - A request that is not sampled allocates nothing.
//   - Nothing is sent in plain text if the endpoint has the scheme https.
//   - The number of traces per second is limited, whatever the sampler and the clients' headers say.
//   - No variable keeps a node from starting, because platforms set them for all their processes.
//   - The tracer provider is private. The global one belongs to the storage engine, whose spans must not be exported.
package traceexport
