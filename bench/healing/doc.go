// Package healing measures the cost of anti-entropy. It runs three nodes in one process, over loopback and on
// real disks, and then makes replicas differ, restarts a node and empties its disk. Run it with "make
// healing".
package healing
