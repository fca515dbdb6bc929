package peer

import (
	"context"
	"errors"

	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/internal/release"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/transport"
)

// ProbeRelease tells release 0.4 from the earlier ones, whose handshakes look the same, by calling a method that 0.4 added.
// It implements [transport.Options.ProbeRelease].
func ProbeRelease(call func(transport.Method) ([]byte, error)) (release.Number, error) {
	switch _, err := unwrapReply(call(methodSchemaLarge)); {
	case errors.Is(err, message.ErrOutdated):
		return release.V03, nil
	case err != nil:
		return 0, err
	}
	return release.V04, nil
}

// FetchReleases asks a node what it knows about the releases of the other nodes.
func (c *Client) FetchReleases(ctx context.Context, from kv.NodeID) (release.Table, error) {
	return callDecoded(ctx, c, from, methodReleases, emptyRequest{}, release.DecodeTable)
}
