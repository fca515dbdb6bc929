// Package sim tests whole clusters by deterministic simulation. It runs the production code of many nodes in
// one process and in virtual time, injects faults, and checks the results against its own record of what
// clients saw.
//
// [Run] draws a plan from a seed (package plan), executes it on a simulated network and simulated disks
// (package virtual), ends all faults, and checks the history (package check) and the final state of the
// disks. [RunLinear] instead sends Redis commands, and checks that the replies are linearizable.
//
// The main invariant is that a seed always produces the same trace of events. To preserve it:
//
//   - All state of a run belongs to the scheduler's goroutine. Other goroutines pass their results to it with
//     Scheduler.Post.
//   - Every random choice derives from the seed (package random), and nothing depends on the iteration order
//     of a map.
//   - Event names and traced lines are hashed, and the names also order simultaneous events and determine
//     message delays. Changing one of these texts changes what seeds do, including the regression seeds.
//
// README.md describes the scenes and checkers, what is not simulated, and how to replay a seed.
package sim
