// Package lua runs the Lua scripts of Redis clients: EVAL and its kin.
//
// A script knows nothing of the cluster: the commands that it calls are carried out by
// whoever runs it, see [Commands]. It reaches no file, no clock and no other script, and
// ends with an error that names the bound if it takes too many instructions, too much time,
// memory or depth: see [Limits]. The interpreter alone bounds neither the length of strings nor
// what one call of its library takes. So the syntax tree is changed before it is compiled
// (guard.go), and most of the library is our own.
package lua
