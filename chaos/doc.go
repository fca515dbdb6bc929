// Package chaos implements the command starling chaos. It runs a cluster of real processes under load,
// injects faults on a seeded schedule, and checks the cluster's guarantees. README.md is its manual.
//
// A run injects one fault at a time, and waits until the cluster has recovered before it injects the next. A
// violated guarantee is recorded in the [Report]; an error from [Run] means that the harness itself has
// failed. A run on its own cluster leaves no processes, mounts or control groups behind.
//
// Package schedule chooses the faults, package rig implements the faults that need kernel support, and
// package history checks the results of the HTTP clients. Package chaos/linear provides the workloads and
// models for the Redis port.
//
// The tests with the build tag e2e also cover scenarios that no schedule produces, such as an upgrade, or a
// network partition whose two sides remove each other. They read these environment variables:
//
//   - CHAOS_ROUNDS: the number of rounds; the default is 1. The slowest tests, such as
//     [TestExpiryWithSkewedClocks] and [TestLoseZone], run only if this is set.
//   - CHAOS_SEED: the random seed; by default the test chooses and prints one.
//   - CHAOS_PORTS: the first port to try.
//   - CHAOS_LAST_RELEASE: the binary of the previous release, for the tests whose names begin with TestUpgrade.
package chaos
