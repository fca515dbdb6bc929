//go:build race

package ring

// underRace is true under the race detector. The detector makes tests of large rings slow, and this package
// has no concurrency for it to check.
const underRace = true
