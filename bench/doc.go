// Package bench generates load on a cluster, and measures its throughput, its latency and the CPU time of its
// servers.
//
// [Run] performs one measurement. In a closed loop, each connection sends its next request as soon as the
// previous one completes, which finds the peak throughput. In an open loop, requests are scheduled at a fixed
// rate regardless of earlier ones, and latency counts from the scheduled time. A stall is thus charged to
// every request that it delays, which avoids coordinated omission.
//
// [Compare] measures several systems. Each is started, measured and stopped in turn, over several rounds, so
// that changes in the machine's speed affect all systems alike.
package bench
