// Package devcluster runs a cluster of child processes on this machine, for development and tests. It assigns
// their ports, manages their files, starts and monitors them, and accepts control requests on a Unix socket.
//
// The goroutine that calls [Run] owns all state of the children. Process exits, readiness and control
// requests reach it over channels. Each child reads from a pipe that closes when its parent exits, so no node
// outlives its parent, even after SIGKILL.
package devcluster
