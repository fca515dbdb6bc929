package peer

import (
	"errors"
	"fmt"
	"testing"

	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/node/transport"
)

// The texts are spelled out here because the previous release sends and matches them.
func TestRefusalsBecomeTypedErrors(t *testing.T) {
	if unknownMethod != "is not known to this version" || transport.TooManyRequests != "too many requests" {
		t.Error("a text that other releases match has changed")
	}
	for text, want := range map[string]error{
		"method 47 is not known to this version": message.ErrOutdated,
		"too many requests under way":            message.ErrOverloaded,
		"too many requests are being served":     message.ErrOverloaded,
		"the node is starting":                   nil,
	} {
		refusal := &transport.CallError{Err: fmt.Errorf("%w: %q", transport.ErrBusy, text)}
		_, err := unwrapReply(nil, refusal)
		for _, kind := range []error{message.ErrOutdated, message.ErrOverloaded} {
			if !message.NotRun(err) || errors.Is(err, kind) != errors.Is(want, kind) {
				t.Errorf("%q became %v, want %v", text, err, want)
			}
		}
	}
}
