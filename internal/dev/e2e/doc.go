// Package e2e holds the end-to-end tests that need large third-party libraries: the console in a browser, the Helm
// chart with simulated pods, and backups in an S3-compatible object store. It also runs the examples and the
// commands in the manual, and checks responses against the OpenAPI description.
//
// The package is a module of its own, so that programs which import the Starling client do not inherit those
// libraries. All tests have the build tag e2e; make e2e runs them.
package e2e
