package trace

// ExportStats counts the requests that an [Exporter] has sampled, by what became of their traces.
type ExportStats struct {
	Sent        uint64 // the collector has accepted the trace
	Failed      uint64 // the collector has refused the trace, or did not respond
	QueueFull   uint64 // too many traces were waiting for the collector
	RateLimited uint64 // too many requests were sampled per second
}

// CountingExporter is an [Exporter] that counts its results, for a node's metrics.
type CountingExporter interface {
	Exporter
	Stats() ExportStats
}
