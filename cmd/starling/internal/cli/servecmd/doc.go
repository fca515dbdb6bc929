// Package servecmd implements starling serve, which turns settings into a node's configuration and runs the node.
//
// Every visible flag is also an environment variable and a key of the TOML configuration file. Flags override variables, and both
// override the file. A node creates its own cluster and secret only if it was given no name, directory, seeds or secret.
// The package also sets the process's memory limit and thread count, and reports the node's state to systemd.
package servecmd
