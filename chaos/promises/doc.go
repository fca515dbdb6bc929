// Package promises holds the rows of the scorecard that follow a fixed script on
// real processes: repairs, damaged files, bad input and overload.
//
// The tests take minutes and judge speed, so they run only when -size says how
// much work to do. `make chaos ROW=n` passes it; package scorecard describes the
// lines by which they report. A missed goal of time or memory does not fail a
// test; wrong data and a crash do.
package promises
