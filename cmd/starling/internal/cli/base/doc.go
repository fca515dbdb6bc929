// Package base holds the parts that all starling commands share: the process environment, exit codes, argument types,
// table and JSON output, progress bars, signal handling, and the HTTP requests that find a cluster and its admin ports.
//
// Commands use the streams, clock and variables of an [Env], so that tests can run them in one process. A command reports
// failure by returning an error, and [ExitCode] maps that error to the exit code. The exit codes are public and must not change.
// The credentials and TLS settings travel in the context as a [Caller], which [ClusterFlags] installs after parsing.
package base
