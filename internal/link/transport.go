package link

import (
	"context"
	"fmt"
)

// Method is the last segment of the path /v1/link/{bucket}/{method}.
type Method string

// The requests of a sender.
const (
	MethodHeartbeat Method = "heartbeat"
	MethodOffer     Method = "offer"
	MethodMerge     Method = "merge"
)

// The requests of package setup. They have routes of their own, at /v1/link-{method}/{bucket}.
const (
	MethodSetup  Method = "setup"
	MethodNotice Method = "notice"
)

// Call is one request to one node of a peer.
type Call struct {
	Address string // base URL of the node's client port
	CA      string // PEM certificates that verify the node, besides those of the system
	Token   string
	Bucket  string
	Method  Method
	Body    []byte
}

// Transport carries calls to other clusters. A process uses HTTP, and a simulation its own network.
type Transport interface {
	// Send returns the body of the reply. A refusal by the node is a [*kv.Error]. Send must return when ctx is done, and must
	// not modify the call's body.
	Send(ctx context.Context, call Call) ([]byte, error)
}

// ProxyError is the HTTP status of a response that does not come from a node.
type ProxyError int

// The statuses that smaller requests may avoid.
const (
	errRequestTimeout ProxyError = 408
	errTooLarge       ProxyError = 413
	errGatewayTimeout ProxyError = 504
)

func (e ProxyError) Error() string {
	return fmt.Sprintf("the response has status %d, and is not from a Starling node", int(e))
}
