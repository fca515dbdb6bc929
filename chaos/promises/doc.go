// Package promises contains the scorecard's scripted tests on real processes: repairs, damaged files, invalid
// input, overload, watchers and job queues.
//
// The tests take minutes and measure speed, so they run only with the build tag e2e and a -size flag that
// says how much work to do. The command make chaos ROW=n passes both, and chaos/scorecard describes the
// format of their output. Wrong data or a crash fails a test; a missed goal for time or memory does not.
package promises
