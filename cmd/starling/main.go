// Command starling runs the nodes of a Starling cluster, and is the command-line client for one.
// Run "starling --help" for a list of commands. Package cmd/starling/internal/cli implements them.
package main

import (
	"context"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/cmd/starling/internal/cli"
	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
	"github.com/starling-kv/starling/cmd/starling/internal/traceexport"
	"github.com/starling-kv/starling/node"
)

func main() { cli.Main(startExport) }

// startExport is here so that no other package, or its tests, has to link OpenTelemetry's exporters.
func startExport(ctx context.Context, cfg *node.Config, s base.ExportSettings, log *zap.Logger) (stop func()) {
	o := traceexport.Options{Node: cfg.Name, Zone: cfg.Zone, Version: node.Version(), Rate: s.Rate, OmitsKeys: s.OmitsKeys}
	e := traceexport.Start(ctx, o, log.Named("otel"))
	if e == nil {
		return func() {}
	}
	cfg.TraceExporter = e
	return e.Close
}
