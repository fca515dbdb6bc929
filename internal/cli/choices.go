package cli

import (
	"time"

	"github.com/starling-kv/starling/client"
	"github.com/starling-kv/starling/kv"
)

// requestFlags are what every request on a key may choose.
type requestFlags struct {
	N       int           `placeholder:"N" help:"Replicas."`
	R       string        `placeholder:"R" help:"Replicas that must answer a read: a number, one, quorum, all, each_quorum or local_quorum."`
	Sloppy  bool          `help:"Let other nodes stand in for owners that cannot be reached."`
	Timeout time.Duration `placeholder:"TIME" help:"Time that the cluster has for one attempt: seconds, or as 250ms."`
	Context string        `placeholder:"TOKEN" help:"Context of an earlier answer for this key."`
}

// readFlags are those of a read.
type readFlags struct {
	requestFlags

	Hedge     string `placeholder:"WHEN" help:"Ask more replicas than needed: auto, off or all."`
	Exact     bool   `help:"Ask the home of the key, in a bucket with homes: no later answer contradicts it."`
	Monotonic bool   `help:"Wait until enough replicas hold the answer that no later read of as many returns less."`
}

// writeFlags are those of a write.
type writeFlags struct {
	requestFlags

	W       string `placeholder:"W" help:"Replicas that must acknowledge: a number, one, quorum, all, each_quorum or local_quorum."`
	Sync    *bool  `negatable:"" help:"Acknowledge when synced to disk, or when the operating system has it."`
	WriteID string `placeholder:"ID" help:"Name of this write, to repeat it: a UUID of version 7."`
}

func (c readFlags) readOptions() client.Read {
	return client.Read{
		N: c.N, R: c.R, Sloppy: c.Sloppy, Timeout: c.Timeout, Hedge: c.Hedge, Monotonic: c.Monotonic,
		Exact: c.Exact, Context: c.Context,
	}
}

func (c writeFlags) writeOptions() (client.Write, error) {
	w := client.Write{N: c.N, W: c.W, R: c.R, Sloppy: c.Sloppy, Timeout: c.Timeout, Context: c.Context}
	if c.Sync != nil {
		w.Durability = client.Async
		if *c.Sync {
			w.Durability = client.Sync
		}
	}
	if c.WriteID != "" {
		id, err := kv.ParseWriteID(c.WriteID)
		if err != nil {
			return client.Write{}, Usagef("--write-id: %w", err)
		}
		w.WriteID = id
	}
	return w, nil
}
