// Package chaos runs a cluster of real processes under load, injects faults on a seeded schedule,
// and checks the cluster's promises. It is the command starling chaos; README.md is its manual.
//
// Package schedule decides on the faults, package rig makes those that need the kernel, and
// package history judges what the HTTP clients saw. Package internal/linear has the workloads and
// the models for the Redis port.
//
// The tests of this package also hold scenes that no schedule produces, such as an upgrade, or two
// sides of a cut that remove each other. They read the environment: CHAOS_ROUNDS (default 1),
// CHAOS_SEED (default: random, printed), CHAOS_PORTS (the first port to try), and
// CHAOS_LAST_RELEASE, the program of the previous release for [TestUpgrade]. [TestExpiryWithSkewedClocks] builds the
// standard library anew, and runs only if CHAOS_ROUNDS is set.
package chaos
