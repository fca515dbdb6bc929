// Command starling runs the nodes of a Starling cluster, and is the command-line client for one.
// Run "starling --help" for a list of commands. Package cmd/starling/internal/cli implements them.
package main

import "github.com/starling-kv/starling/cmd/starling/internal/cli"

func main() { cli.Main() }
