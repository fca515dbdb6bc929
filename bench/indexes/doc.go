// Package indexes measures the cost of secondary indexes, on five nodes that run as processes. Run it with "make bench-indexes".
package indexes
