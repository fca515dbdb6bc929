package peer

import (
	"errors"
	"fmt"
	"strings"

	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/node/transport"
)

// unknownMethod ends the refusal of a method that this release does not have. Other nodes match this text, so it must
// not change.
const unknownMethod = "is not known to this version"

// classifyRefusal turns the error of a call that did not run into a typed one. A peer's refusals differ only in their
// texts, and this is the only function that reads them.
func classifyRefusal(err error) error {
	refused := errors.Is(err, transport.ErrBusy)
	switch {
	case errors.Is(err, transport.ErrQueueFull), refused && strings.Contains(err.Error(), transport.TooManyRequests):
		return fmt.Errorf("%w: %w", message.ErrOverloaded, err)
	case refused && strings.Contains(err.Error(), unknownMethod):
		return message.ErrOutdated
	}
	return err
}
