// Package layers has only tests. They check the project's rules that the compiler does not: which package may
// import which, which packages must do no I/O, how long a file may be, that the public Go
// API of the previous release is intact, and that the files for the release packages exist. A new package needs an entry
// in the table in rules_test.go.
package layers
