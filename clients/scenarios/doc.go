// Package scenarios runs the steps in scenarios.txt with the Go, Python and TypeScript clients against a real cluster, and
// kills a node meanwhile. It also runs the shopping carts in the packages' READMEs, and pauses a node behind
// deploy/nginx.conf.
//
// The tests have the build tag clients, and need the packages that clients/check.sh builds and installs. Run that script.
package scenarios
