// Package rawconn reads and writes TCP connections without telling the Go scheduler of each system call.
//
// The sockets of package net never block, yet package net announces each read and write as if it might. The runtime's
// monitor thread then wakes every 20 microseconds and hands the processor of a call that takes longer to another thread.
// On a busy node that would cause half of all context switches. The price is that a monitor at rest is slow to notice a
// call that does block: a sync of the disk may keep its processor until the sync ends.
package rawconn
