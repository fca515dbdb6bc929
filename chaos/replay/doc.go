// Package replay checks that every data command and HTTP data route is linearizable. It has no models of the commands.
// Instead, it records short concurrent histories on a few keys, and replays their possible orders on a real redis-server.
//
// templates.go and routes.go list the requests, and generate.go fills in their arguments. client.go sends them, and
// records them in a [History]. search.go looks for an order that explains the replies, oracle.go runs each step of it on
// Redis, and compare.go handles the replies that Redis cannot repeat exactly, such as random members and times.
//
// The test TestLinearizable, which needs the build tag e2e, runs the histories on real nodes under faults.
package replay
