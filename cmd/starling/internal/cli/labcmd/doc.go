// Package labcmd implements the commands for development and testing: dev, tour, bench and chaos.
//
// Each can start a cluster of child processes on this machine by running this same program as "starling serve". The children do
// not inherit the STARLING_ variables, so the settings of a production node cannot leak into them.
package labcmd
