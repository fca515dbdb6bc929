//go:build race

package ring

// underRace is true under the race detector, which makes large tables slow and has no concurrency to check
// here.
const underRace = true
